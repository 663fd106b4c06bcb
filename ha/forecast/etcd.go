package forecast

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file judges etcd. No failover needs it, but every new replica does.

// lostMembers returns the hosts of etcd's members that do not answer, or that the cluster has removed.
func (s Site) lostMembers() []string {
	return slices.DeleteFunc(slices.Clone(s.Etcd), func(member string) bool {
		return slices.ContainsFunc(s.Hosts, func(h Host) bool { return h.Name == member && !h.Silent })
	})
}

// hasQuorumWithout reports whether etcd, if there is one, would work without the named host.
func (s Site) hasQuorumWithout(failed string) bool {
	lost := s.lostMembers()
	if slices.Contains(s.Etcd, failed) && !slices.Contains(lost, failed) {
		lost = append(lost, failed)
	}
	return !s.IsEtcdDown && (len(s.Etcd) == 0 || 2*len(lost) < len(s.Etcd))
}

func (s Site) survivesAnyLossOfAMember() bool {
	return !slices.ContainsFunc(s.Etcd, func(member string) bool { return !s.hasQuorumWithout(member) })
}

// hasSpareHost reports whether another failure would leave two hosts, for a guest and its new replica.
func (s Site) hasSpareHost() bool {
	answering := slices.DeleteFunc(slices.Clone(s.Hosts), func(h Host) bool { return h.Silent })
	return len(answering) > 2
}

// etcdRisk returns Verdict.EtcdRisk. Without a spare host, the site is as safe as a pair, whatever becomes of etcd.
func (s Site) etcdRisk() string {
	const risk = "guests would fail over, but get no new replicas, because "
	lost := s.lostMembers()
	switch {
	case !s.hasSpareHost():
		return ""
	case !s.hasQuorumWithout(""):
		return risk + "etcd has no quorum"
	case s.survivesAnyLossOfAMember():
		return ""
	case len(lost) > 0:
		return risk + "etcd would lose its quorum: it has yet to replace " + strings.Join(lost, " and ")
	}
	return risk + "etcd would lose its quorum: it runs only on " + strings.Join(s.Etcd, " and ")
}

// lastHostsNote adds to the summary of a protected site that its etcd cannot be completed, if so.
func (s Site) lastHostsNote() string {
	lost := s.lostMembers()
	if len(lost) == 0 || !s.hasQuorumWithout("") || s.survivesAnyLossOfAMember() {
		return ""
	}
	return fmt.Sprintf("; etcd would not survive that, and no host is left to replace %s: bring it back, or add a host with `vmctl cluster token`",
		strings.Join(lost, " or "))
}

// EtcdWatch is like Watch for Verdict.EtcdRisk.
type EtcdWatch struct {
	since time.Time
}

// Alarm takes the present risk, and returns the text of the alarm or "".
func (w *EtcdWatch) Alarm(now time.Time, risk string, isStanding bool) string {
	if risk == "" {
		w.since = time.Time{}
		return ""
	}

	if w.since.IsZero() {
		w.since = now
	}
	if !isStanding && now.Sub(w.since) < Grace {
		return ""
	}
	return risk
}
