package records

import "cmp"

// GuestRecordVersion holds the parts of a guest record that decide which of two records is newer.
// Its field NewerSettings is the number of settings in the record that an older vmctl would drop.
type GuestRecordVersion struct {
	Epoch         uint64 `msgpack:"e"`
	Number        uint64 `msgpack:"n"`
	NewerSettings int    `msgpack:"w,omitempty"`
	Removed       bool   `msgpack:"r,omitempty"`
}

// VersionOf returns the version of a record.
func VersionOf(record Guest) GuestRecordVersion {
	return GuestRecordVersion{record.Epoch, record.Version, record.newerSettings(), record.Removed}
}

// NewerThan reports whether v supersedes other, by the same rule as Guest.NewerThan.
func (v GuestRecordVersion) NewerThan(other GuestRecordVersion) bool {
	return cmp.Or(cmp.Compare(v.Epoch, other.Epoch), cmp.Compare(v.Number, other.Number), cmp.Compare(v.NewerSettings, other.NewerSettings)) > 0
}
