package records

import (
	"vmctl/snapshot/ledger"
	"vmctl/snapshot/wire"
)

// Purposes of the connections on which a guest's owner speaks with the node that has
// its replica.
const (
	PurposeDisks      = "disks"
	PurposeCheckpoint = "checkpoint"
	PurposeBoot       = "boot"  // kernel and initrd: QEMU wants the files to be there
	PurposeTrial      = "trial" // could its QEMU load the guest's state?
)

// OpenRequest is the owner's first word on a replication stream.
type OpenRequest struct {
	Epoch uint64     `msgpack:"epoch"`
	Disks []DiskSize `msgpack:"disks"`
	// Grow: the disks are to be made that large and no stream follows.
	Grow bool `msgpack:"grow,omitempty"`
	// From is the moment of this node at which it gave the guest to this owner, all
	// of whose disks have gone on from there; nil: they may lack something of this node's.
	From *Moment `msgpack:"from,omitempty"`
	// Spec identifies the owner's record of the guest; nil: the owner's version does not send it.
	Spec *Revision `msgpack:"spec,omitempty"`
}

// Revision identifies one version of a guest's record.
type Revision struct {
	Epoch   uint64 `msgpack:"epoch"`
	Version uint64 `msgpack:"version"`
}

// Revision returns the revision of the record.
func (g Guest) Revision() *Revision { return &Revision{g.Epoch, g.Version} }

// Has reports whether the record is at a revision or a later one.
func (g Guest) Has(r Revision) bool {
	return g.Epoch > r.Epoch || g.Epoch == r.Epoch && g.Version >= r.Version
}

// OpenAnswer is the other node's.
type OpenAnswer struct {
	Replica []byte `msgpack:"replica"`         // which one it is
	Holds   bool   `msgpack:"holds,omitempty"` // it keeps what it has during a resync
	Holes   bool   `msgpack:"holes,omitempty"` // it reports the holes of its images
	// Ledger describes the replica's generation; nil: the peer's version has none.
	Ledger *ledger.Report `msgpack:"ledger,omitempty"`
}

// KindBootPart is a part of a boot file, of BootPart bytes at most; an empty one says
// that all are in place.
const (
	KindBootPart wire.Kind = 64
	BootPart               = 256 << 10
)

// BootFile is one file of a guest's boot directory.
type BootFile struct {
	Name string `msgpack:"name"`
	Size int64  `msgpack:"size"`
	Sum  []byte `msgpack:"sum"` // SHA-256
}

// BootWanted lists the files the other node lacks.
type BootWanted struct {
	Names []string `msgpack:"names"`
}

// TrialQuestion asks who loads; a state follows if the owner does not know what
// became of that pair.
type TrialQuestion struct {
	// Spec identifies the record whose hardware is tried; nil: the owner's version does not send it.
	Spec *Revision `msgpack:"spec,omitempty"`
}

// TrialSelf names the QEMU that would load it.
type TrialSelf struct {
	QEMU string `msgpack:"qemu"`
}

// TrialVerdict says whether it does.
type TrialVerdict struct {
	QEMU   string `msgpack:"qemu"`
	Loads  bool   `msgpack:"loads"`
	Reason string `msgpack:"reason"`
}
