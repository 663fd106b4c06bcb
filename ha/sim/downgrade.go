package sim

import (
	"slices"

	"vmctl/ha"
)

// downgradeEvent returns an event as seen by an agent whose release predates configurable lease
// lengths.
func downgradeEvent(ev ha.Event) ha.Event {
	switch e := ev.(type) {
	case ha.Received:
		return ha.Received{Message: downgradeMessage(e.Message)}
	case ha.SetCluster:
		e.Cluster.Lease = 0
		return e
	}
	return ev
}

// downgradeMessage removes the lease length fields from a message, as an agent does whose release
// predates configurable lease lengths.
func downgradeMessage(m ha.Message) ha.Message {
	switch m := m.(type) {
	case ha.Heartbeat:
		m.Cluster.Lease = 0
		m.Renewals, m.Handovers = downgradeRecords(m.Renewals), downgradeRecords(m.Handovers)
		return m
	case ha.Ack:
		m.Lengths = false
		m.Records, m.Grants = downgradeRecords(m.Records), slices.Clone(m.Grants)
		for i := range m.Grants {
			m.Grants[i].Record.Lease = 0
		}
		return m
	case ha.FailoverPreVoteReply:
		m.Record.Lease = 0
		return m
	case ha.OwnershipClaimReply:
		m.Record.Lease = 0
		return m
	}
	return m
}

func downgradeRecords(list []ha.GuestRecord) []ha.GuestRecord {
	list = slices.Clone(list)
	for i := range list {
		list[i].Lease = 0
	}
	return list
}
