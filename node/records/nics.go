package records

import "vmctl/store"

// NICRequest says how a NIC has come by its options, which the spec does not tell.
type NICRequest struct {
	Typed []string `msgpack:"typed,omitempty"` // the options that the user has given, such as trunk
	// IsOpen is set while the NIC lacks the defaults of the others, because a host has yet to be upgraded.
	IsOpen bool `msgpack:"open,omitempty"`
}

// NICRequests are those of one guest, by MAC address.
type NICRequests map[string]NICRequest

// NewNICRequests returns them by the guest's UUID. They are no part of its record, from which an older owner would drop them.
func NewNICRequests(db *store.DB, changed func()) Settings[NICRequests] {
	return NewSharedSettings[NICRequests](db, "nic-requests", changed)
}
