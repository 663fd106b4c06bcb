package sim

import (
	"slices"

	"vmctl/ha"
)

// release says which features the release of a host's agent lacks. Such an agent is the current state machine
// without the events and the fields of messages that belong to them.
type release struct {
	predatesLengths      bool // configurable lease lengths
	predatesFastFailover bool
}

// drawRelease returns the release of the agent that the host is starting.
func (h *host) drawRelease() release {
	w := h.w
	// One bit of the seed per host, above the three bits that OptionsForSeed uses.
	oldest := h.boot == 1 && w.opt.Upgrades && w.opt.Seed>>(3+h.index)&1 == 1
	return release{oldest, oldest || w.opt.Downgrades && !w.healed && w.chance(0.25)}
}

// event returns an event as the release sees it.
func (r release) event(ev ha.Event) ha.Event {
	if r == (release{}) {
		return ev
	}
	switch e := ev.(type) {
	case ha.Received:
		return ha.Received{Message: r.message(e.Message)}
	case ha.SetCluster:
		e.Cluster = r.cluster(e.Cluster)
		return e
	case ha.OutputGated, ha.PeerKernelSilent:
		return ha.Tick{}
	}
	return ev
}

// message removes the fields that the release neither sends nor receives.
func (r release) message(m ha.Message) ha.Message {
	if r == (release{}) {
		return m
	}
	switch m := m.(type) {
	case ha.Heartbeat:
		m.Cluster, m.Renewals, m.Handovers = r.cluster(m.Cluster), r.records(m.Renewals), r.records(m.Handovers)
		return m
	case ha.Ack:
		m.Lengths, m.FastFailover, m.KeepsSourceInSync = !r.predatesLengths && m.Lengths, false, false
		m.Records, m.Grants = r.records(m.Records), slices.Clone(m.Grants)
		for i := range m.Grants {
			m.Grants[i].Record, m.Grants[i].Gated = r.record(m.Grants[i].Record), false
		}
		return m
	case ha.FailoverPreVote:
		m.Fast, m.Record = false, ha.GuestRecord{}
		return m
	case ha.FailoverPreVoteReply:
		m.Record, m.Fast = r.record(m.Record), false
		return m
	case ha.OwnershipClaim:
		m.Fast = false
		return m
	case ha.OwnershipClaimReply:
		m.Record = r.record(m.Record)
		return m
	}
	return m
}

func (r release) cluster(c ha.ClusterConfig) ha.ClusterConfig {
	if r.predatesLengths {
		c.Lease = 0
	}
	return c
}

func (r release) record(rec ha.GuestRecord) ha.GuestRecord {
	if r.predatesLengths {
		rec.Lease = 0
	}
	if r.predatesFastFailover {
		rec.Gated, rec.PromisedEarly = false, false
	}
	return rec
}

func (r release) records(list []ha.GuestRecord) []ha.GuestRecord {
	list = slices.Clone(list)
	for i := range list {
		list[i] = r.record(list[i])
	}
	return list
}
