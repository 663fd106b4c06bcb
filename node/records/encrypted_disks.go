package records

import (
	"slices"

	"vmctl/store"
)

// KindEncryptedDisks is the kind of the shared records in which each host lists its copies on encrypted storage. Like those
// of KindHost, they outlive their host.
const KindEncryptedDisks = "encrypted-disks"

// EncryptedDisks lists the disks and replicas that one host has, or had until a failure, on encrypted storage.
type EncryptedDisks struct {
	Node    string              `msgpack:"node"`
	ByGuest map[string][]string `msgpack:"guests"` // the names of the disks and of the other files (see pool.IsFiles), by the guest's UUID
}

// EncryptedDiskRecords returns the records of all hosts.
func EncryptedDiskRecords(db *store.DB) Settings[EncryptedDisks] {
	return NewSharedSettings[EncryptedDisks](db, KindEncryptedDisks, func() {})
}

// DisksEncryptedOn returns the disks of a guest that a present or former host of the matching nodes has had on encrypted storage.
func DisksEncryptedOn(db *store.DB, uuid string, matches func(node string) bool) (disks []string, _ error) {
	all, err := EncryptedDiskRecords(db).All()
	for _, host := range all {
		if matches(host.Node) {
			disks = append(disks, host.ByGuest[uuid]...)
		}
	}
	slices.Sort(disks)
	return slices.Compact(disks), err
}
