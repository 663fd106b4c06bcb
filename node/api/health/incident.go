package health

import (
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/model"
	"vmctl/vm/specs"
)

// lossMargin allows for the hosts' clocks, and for a failover that precedes the alarm about its host.
const lossMargin = 15 * time.Second

func lostHosts(s api.Status) []api.Member {
	return slices.DeleteFunc(peers(s), func(m api.Member) bool { return m.Reachable || m.State != api.MemberInService })
}

// FailoversNeededSince returns from when on Site needs the failovers. It needs none while no host is lost.
func FailoversNeededSince(s api.Status, now time.Time) (since time.Time, needed bool) {
	since = now
	hosts := lostHosts(s)
	for _, host := range hosts {
		at := lostAt(s, host, now)
		if at.Before(since) {
			since = at
		}
	}
	return since.Add(-lossMargin), len(hosts) > 0
}

// lostAt falls back on the alarm, which outlasts a restart of the agent.
func lostAt(s api.Status, host api.Member, now time.Time) time.Time {
	if host.SeenAgo != nil {
		return now.Add(-duration(*host.SeenAgo))
	}
	for _, alarm := range s.Node.Alarms {
		if alarm.Kind == string(ha.AlarmPeerLost) && alarm.Since.Before(s.Node.Started.Time) {
			return alarm.Since.Time
		}
	}
	return s.Node.Started.Time
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func hostIncident(s api.Status, host api.Member, failovers []api.Failover, now time.Time) api.Incident {
	since := lostAt(s, host, now)
	incident := api.Incident{
		ID: "host/" + host.Name, Cause: api.CauseFailure, Host: host.Name, Since: api.Time{Time: since},
		Summary: fmt.Sprintf("Host %s is unreachable", host.Name),
	}
	silence := now.Sub(s.Node.Started.Time) // the agent's timers count from its start at most
	if host.SeenAgo != nil {
		silence = duration(*host.SeenAgo)
		incident.Summary = fmt.Sprintf("Host %s has been unreachable for %v", host.Name, silence.Round(time.Second))
	}

	hasFailedOver := map[string]bool{}
	for _, f := range failovers {
		isReal := f.Cause == api.CauseFailure || f.Cause == api.CauseManual
		if isReal && f.From == host.Name && f.Time.After(since.Add(-lossMargin)) {
			hasFailedOver[f.VM] = true
		}
	}

	for _, v := range s.VMs {
		switch {
		case v.Owner == host.Name:
			addStrandedGuest(&incident, v)
		case isFromOwner(v):
			addSurvivingGuest(&incident, v, hasFailedOver[v.Name])
		}
	}

	incident.Next = slices.Concat(stepsForIsolation(s, host), stepsForGuests(s, incident, host, silence), stepsForProtection(s, incident, host, silence))
	return incident
}

func addStrandedGuest(incident *api.Incident, v api.VM) {
	switch {
	case v.Run:
		incident.MayBeDown = append(incident.MayBeDown, v.Name)
	case slices.Contains(v.Actions, string(api.Start)):
		incident.Startable = append(incident.Startable, v.Name)
	default:
		incident.Unavailable = append(incident.Unavailable, v.Name)
	}
}

func addSurvivingGuest(incident *api.Incident, v api.VM, hasFailedOver bool) {
	lostReplica := hasLevel(v) && partnerOf(v) == incident.Host
	lostVote := v.Redundancy != nil && v.Redundancy.ThirdVote == incident.Host

	switch {
	case v.Health == api.GuestDown && (hasFailedOver || lostReplica || lostVote):
		incident.Down = append(incident.Down, v.Name)
	case hasFailedOver:
		incident.FailedOver = append(incident.FailedOver, v.Name)
	}
	if lostReplica {
		incident.WithoutReplica = append(incident.WithoutReplica, v.Name)
	}
	if lostVote {
		incident.WithoutVote = append(incident.WithoutVote, v.Name)
	}
}

func partnerOf(v api.VM) string {
	switch {
	case v.Replica != nil:
		return v.Replica.Node
	case v.Redundancy != nil:
		return v.Redundancy.Partner
	}
	return ""
}

func isSelftestGuest(v api.VM) bool {
	return specs.Spec{Name: v.Name, UUID: v.UUID}.IsSelftestGuest()
}

// testIncidents returns the drills and self-tests in progress.
func testIncidents(s api.Status) []api.Incident {
	var list []api.Incident
	for _, v := range s.VMs {
		incident := api.Incident{ID: "guest/" + v.Name, Host: v.Owner, VM: v.Name}
		switch {
		case isSelftestGuest(v) && isFromOwner(v):
			incident.Cause = api.CauseSelftest
			incident.Summary = "A self-test is using the temporary guest " + v.Name
		case v.InDrill:
			incident.Cause = api.CauseDrill
			incident.Summary = "A drill is rehearsing the failover of " + v.Name
		default:
			continue
		}
		list = append(list, incident)
	}
	return list
}

// affects reports whether an incident keeps a guest from its full protection.
func affects(incident api.Incident, guest string) bool {
	lists := [][]string{{incident.VM}, incident.MayBeDown, incident.Startable, incident.Unavailable, incident.WithoutReplica, incident.WithoutVote}
	return slices.ContainsFunc(lists, func(names []string) bool { return slices.Contains(names, guest) })
}

func explainsAlarm(incident api.Incident, s api.Status, alarm api.SiteAlarm) bool {
	switch {
	case !model.FollowsHostLoss(alarm.Kind):
		return false
	case alarm.VM != "":
		return affects(incident, alarm.VM)
	case incident.Cause != api.CauseFailure:
		return false
	case alarm.Kind == string(ha.AlarmWitnessLost), alarm.Kind == string(ha.AlarmTiebreakerPending):
		// Only in a grown cluster does a host cast third votes.
		return s.Cluster.Grown && (s.Cluster.Witness == nil || s.Cluster.Witness.Reachable)
	}
	return true
}
