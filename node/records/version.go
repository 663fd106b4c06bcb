package records

import "cmp"

// GuestVersion holds the parts of a guest record that decide which of two records is newer. Its field
// Words is the number of settings in the record that an older vmctl would drop.
type GuestVersion struct {
	Epoch   uint64 `msgpack:"e"`
	Number  uint64 `msgpack:"n"`
	Words   int    `msgpack:"w,omitempty"`
	Removed bool   `msgpack:"r,omitempty"`
}

// VersionOf returns the version of a record.
func VersionOf(record Guest) GuestVersion {
	return GuestVersion{record.Epoch, record.Version, record.newerSettings(), record.Removed}
}

// NewerThan orders versions as Guest.NewerThan orders their records.
func (v GuestVersion) NewerThan(other GuestVersion) bool {
	return cmp.Or(cmp.Compare(v.Epoch, other.Epoch), cmp.Compare(v.Number, other.Number), cmp.Compare(v.Words, other.Words)) > 0
}
