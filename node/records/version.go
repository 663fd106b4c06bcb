package records

import "cmp"

// Version holds the parts of a guest record that decide which of two records is newer. Its field
// Words is the number of settings in the record that an older vmctl would drop.
type Version struct {
	Epoch   uint64 `msgpack:"e"`
	Number  uint64 `msgpack:"n"`
	Words   int    `msgpack:"w,omitempty"`
	Removed bool   `msgpack:"r,omitempty"`
}

// VersionOf returns the version of a record.
func VersionOf(r Guest) Version { return Version{r.Epoch, r.Version, r.newerSettings(), r.Removed} }

// NewerThan orders versions as Guest.NewerThan orders their records.
func (v Version) NewerThan(o Version) bool {
	return cmp.Or(cmp.Compare(v.Epoch, o.Epoch), cmp.Compare(v.Number, o.Number), cmp.Compare(v.Words, o.Words)) > 0
}
