package cluster

import (
	"fmt"

	"vmctl/ha/wire"
	"vmctl/node/records"
)

// maxBatchBytes limits the size of the guest records in one message. It is well below the maximum
// frame size.
const maxBatchBytes = 1 << 20

// versions returns the version of every guest record that the sender of k has.
func (k SyncMessage) versions() map[string]records.GuestRecordVersion {
	if k.Versions != nil {
		return k.Versions
	}
	versions := make(map[string]records.GuestRecordVersion, len(k.Guests))
	for id, record := range k.Guests {
		versions[id] = records.VersionOf(record)
	}
	return versions
}

// needsRecord reports whether the peer needs version v of a guest's record, given the versions that
// it has. The peer does not need the removal record of a guest that it never knew.
func needsRecord(peerVersions map[string]records.GuestRecordVersion, id string, v records.GuestRecordVersion) bool {
	theirs, known := peerVersions[id]
	return known && v.NewerThan(theirs) || !known && !v.Removed
}

// delta returns a message with the guest records that the peer lacks, given its versions of them. Unless
// it is brief, the message also has all versions, settings and backup records.
func (s *sharedRecords) delta(peerVersions map[string]records.GuestRecordVersion, brief bool) (SyncMessage, error) {
	k, all, size := SyncMessage{Guests: map[string]records.Guest{}, Brief: brief}, s.guests, 0
	if !brief {
		k.Versions, k.Settings, k.Backups = s.versions, s.settings, s.backups
	}
	for id, version := range s.versions {
		if !needsRecord(peerVersions, id, version) {
			continue
		}
		// A peer with an earlier release drops the fields that it does not know, so its copy of a
		// record can look outdated forever. Such records do not count toward maxBatchBytes, or they
		// would crowd out the others in every message.
		if theirs, known := peerVersions[id]; known && theirs.Epoch == version.Epoch && theirs.Number == version.Number {
			k.Guests[id] = all[id].Value
			continue
		}
		if size >= maxBatchBytes {
			k.More = true
			continue
		}
		encoded, err := wire.Encode(all[id].Value)
		if err != nil {
			return k, fmt.Errorf("encode the record of guest %s: %w", id, err)
		}
		k.Guests[id], size = all[id].Value, size+len(encoded)
	}
	return k, nil
}

// hasUnsent reports whether the peer still needs a guest record that message k left out.
// peerVersions lists the record versions that the peer has.
func (k SyncMessage) hasUnsent(peerVersions map[string]records.GuestRecordVersion) bool {
	for id, version := range k.Versions {
		if _, included := k.Guests[id]; !included && needsRecord(peerVersions, id, version) {
			return true
		}
	}
	return false
}

// HighestEpoch returns the highest epoch in any other node's record of a guest, as of the last sync.
// A node does not store the removal of a guest that it never knew.
func (x *RecordSyncer) HighestEpoch(uuid string) (epoch uint64) {
	nodes := x.members.Peers()
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, node := range nodes {
		epoch = max(epoch, x.peer(node).versions[uuid].Epoch)
	}
	return epoch
}
