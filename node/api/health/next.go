package health

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
)

// failoverPatience is how long after its due time a failover is still announced. Fencing takes a while.
const failoverPatience = 30 * time.Second

func step(kind, format string, args ...any) api.NextStep {
	return api.NextStep{Kind: kind, Text: fmt.Sprintf(format, args...)}
}

// stepsForIsolation keeps a user from promoting guests that still run. If even the witness is silent, the cause is probably here.
func stepsForIsolation(s api.Status, host api.Member) []api.NextStep {
	isHeard := func(m api.Member) bool { return m.Reachable && m.Name != s.Cluster.Self }
	witness := s.Cluster.Witness
	hasThirdVote := witness != nil || len(s.Cluster.Members) > 2
	if host.Revoked || !hasThirdVote || (witness != nil && witness.Reachable) || slices.ContainsFunc(s.Cluster.Members, isHeard) {
		return nil
	}
	return []api.NextStep{step(api.NextInvestigate,
		"Nobody answers this host, so check its network. If %s is no longer at %s, run `vmctl cluster join NEW-ADDRESS:PORT`.", host.Name, host.Addr)}
}

// stepsForGuests says how the guests that an incident has stopped will run again.
func stepsForGuests(s api.Status, incident api.Incident, host api.Member, silence time.Duration) []api.NextStep {
	var needsOperator bool
	var waiting, unprotected []string
	for _, v := range s.VMs {
		switch {
		case v.Promote != nil && v.Promote.PeerOff == incident.Host:
			needsOperator = true
		case !slices.Contains(incident.MayBeDown, v.Name):
		case hasLevel(v):
			waiting = append(waiting, v.Name)
		default:
			unprotected = append(unprotected, v.Name)
		}
	}

	var steps []api.NextStep
	stuck := incident.Down
	if silence > duration(s.Cluster.TakeoverSeconds+s.Cluster.FenceDelaySeconds)+failoverPatience {
		stuck = slices.Concat(waiting, stuck)
	} else if len(waiting) > 0 {
		steps = append(steps, step(api.NextFailover, "Protected guests fail over once their leases have expired."))
	}

	if needsOperator {
		steps = append(steps, step(api.NextPromote, "Some guests wait for you to confirm that %s is off.", incident.Host))
	} else if len(stuck) > 0 {
		steps = append(steps, step(api.NextInvestigate, "`vmctl ha why %s` says why that guest does not run.", stuck[0]))
	}
	switch {
	case len(unprotected) == 0:
	case host.Revoked:
		steps = append(steps, step(api.NextInvestigate, "Unprotected guests stay down until you restore them; `vmctl ha why %s` says how.", unprotected[0]))
	default:
		steps = append(steps, step(api.NextStartOnReturn, "Unprotected guests stay down until %s returns, unless you restore their backups.", incident.Host))
	}
	return steps
}

// stepsForProtection says how the remaining guests will be protected again.
func stepsForProtection(s api.Status, incident api.Incident, host api.Member, silence time.Duration) []api.NextStep {
	if host.Revoked && !s.Cluster.Grown {
		return []api.NextStep{step(api.NextReplaceHost, "%s cannot return. Recover its guests, and then let a new host join under its name.", host.Name)}
	}
	if host.Revoked {
		return []api.NextStep{step(api.NextReplaceHost, "Replace or remove %s, which is revoked and cannot return.", host.Name)}
	}

	var steps []api.NextStep
	remaining := (duration(s.Cluster.ReprotectAfterSeconds) - silence).Round(time.Second)
	switch {
	case len(incident.WithoutReplica) == 0:
	case !canPlaceReplicas(s):
		steps = append(steps, step(api.NextResyncOnReturn, "The replicas are resynced when %s returns.", host.Name))
	case remaining > 0:
		next := step(api.NextNewReplicas, "New replicas in %v, unless %s returns first.", remaining, host.Name)
		next.Seconds = remaining.Seconds()
		steps = append(steps, next)
	default:
		steps = append(steps, step(api.NextNewReplicas, "New replicas are being made."))
	}

	if len(incident.WithoutVote) > 0 {
		steps = append(steps, step(api.NextVoteOnReturn, "Guests get a witness again when %s returns, or when you add a host or a witness.", host.Name))
	}
	return steps
}

func canPlaceReplicas(s api.Status) bool {
	inService := 0
	for _, m := range s.Cluster.Members {
		if m.Reachable && m.State == api.MemberInService {
			inService++
		}
	}
	isStuck := slices.ContainsFunc(s.Alarms, func(alarm api.SiteAlarm) bool {
		return alarm.Kind == "etcd-unavailable" || alarm.Kind == "replica-unplaced"
	})
	return s.Cluster.Grown && inService > 1 && !isStuck
}
