package cluster

import "vmctl/node/records"

// withDroppedSettings returns the newer record that a node has sent, with the fast failover setting of the
// stored one if that node owns the guest and does not know the setting. It has then dropped the setting
// unawares.
func withDroppedSettings(received, stored records.Guest, sender string, info NodeInfo) records.Guest {
	isOwner := received.Placement == nil || received.Placement.Owner == sender
	if info.AnswersProbes || !isOwner || !stored.Spec.Protection.FastFailover {
		return received
	}
	received.Spec.Protection.FastFailover = true
	if received.Migration != nil {
		migration := *received.Migration
		migration.Protection.FastFailover, received.Migration = true, &migration
	}
	return received
}
