package records

import (
	"time"

	"vmctl/ha"
	"vmctl/store"
	"vmctl/vm"
)

// Guest is what both nodes know of a guest: the owner writes it and
// sends it to the peer. Who owns it stands in the lease core's own record.
type Guest struct {
	Spec    vm.Spec   `msgpack:"spec"`
	Epoch   uint64    `msgpack:"epoch"`   // of the owner that wrote it
	Version uint64    `msgpack:"version"` // rises with every change within the epoch
	Run     bool      `msgpack:"run"`     // the user wants it to run
	Removed bool      `msgpack:"removed"` // kept until the peer knows
	Created time.Time `msgpack:"created"`
	// Paused is what the user has said last of the guest that runs: a takeover may be
	// from a checkpoint that is older. nil: nothing, or an agent that keeps no such word
	// wrote this; then the checkpoint tells.
	Paused *bool `msgpack:"paused,omitempty"`
	// Move is a move to the other node that is under way, or has just been made.
	Move *Move `msgpack:"move,omitempty"`
	// Single: the guest was moved, or was to be, and has no protection. The other node
	// deletes what it has of it.
	Single bool `msgpack:"single,omitempty"`
	// Snapshots are those that the guest goes on from, the nearest first.
	Snapshots []string `msgpack:"snapshots,omitempty"`
	// Back is when the guest went on from an earlier state last, after a crash; nil: never.
	Back *time.Time `msgpack:"back,omitempty"`
	// Filling is the backup that has what the guest's disks lack; nil: they lack nothing.
	Filling *Filling `msgpack:"filling,omitempty"`
}

// Move is what a guest that is moved gets back: it is protected by checkpoints meanwhile.
type Move struct {
	From       string        `msgpack:"from"` // the node that moves it
	Protection vm.Protection `msgpack:"protection"`
	// Away: that node is emptied, and stays the guest's home.
	Away bool `msgpack:"away,omitempty"`
	// Still: it stands still for the move, and continues afterwards.
	Still bool `msgpack:"still,omitempty"`
	// Takes is how many bytes its disks take on the other node, which keeps room for them;
	// 0: it had a replica before.
	Takes int64 `msgpack:"takes,omitempty"`
}

// NewerThan says which of two versions of a record stands. Of one version, that with more words:
// an older vmctl keeps none that it does not know.
func (r Guest) NewerThan(o Guest) bool {
	if r.Epoch != o.Epoch || r.Version != o.Version {
		return r.Epoch > o.Epoch || r.Epoch == o.Epoch && r.Version > o.Version
	}
	return r.words() > o.words()
}

// words counts those that an older vmctl loses. Without those of balancing it runs the same machine.
func (r Guest) words() int {
	n := len(r.Spec.Additions()) + len(r.Spec.Recovery.ApartFrom)
	if r.Spec.Recovery.Pinned {
		n++
	}
	if r.Spec.Protection.HotSet != 0 {
		n++
	}
	return n
}

// Place is what only this node knows: what the files here are.
type Place struct {
	// Replica: the disks are (or were, before this node took over) a replica's,
	// raw and in the guest's own directory, whatever the spec says.
	Replica bool `msgpack:"replica"`
	// Epoch is the one under which this node last ran the guest from these
	// disks; 0: never. A replica of a later epoch must not be mixed with them.
	Epoch uint64 `msgpack:"epoch"`
	// Sizes are those of the guest's disks when it last ran protected here.
	Sizes []DiskSize `msgpack:"sizes"`
	// From is the moment of the owner before this one at which these disks were
	// exactly as he left them; nil: they may lack something of his.
	From *Moment `msgpack:"from,omitempty"`
	// Left is when this node gave the guest away by its own will; since then nobody
	// has written to its disks here. nil: it did not, or they were written to.
	Left *Moment `msgpack:"left,omitempty"`
	// LeftAt is the time of Left, if there is one.
	LeftAt time.Time `msgpack:"left_at,omitempty"`
	// GaveUp says why the guest is not started any more; empty: it is.
	GaveUp string `msgpack:"gave_up,omitempty"`
	// Resuming is set while the guest is being resumed under Epoch: the run state
	// that its checkpoint has. A process found then may have been left halfway.
	Resuming string `msgpack:"resuming,omitempty"`
	// Arriving is the memory of the guest that runs here, as long as not all of it is
	// here; nil: it is.
	Arriving *Arriving `msgpack:"arriving,omitempty"`
	// Giving is the epoch in which the running guest was about to be given away; 0: it
	// was not. It may have been left standing still for that.
	Giving uint64 `msgpack:"giving,omitempty"`
	// Prepared is the owner's epoch the replica's disks were made ready for.
	Prepared uint64     `msgpack:"prepared"`
	Disks    []DiskSize `msgpack:"disks"` // of the replica
	// Was are the sizes that the replica's images may still have, not all of which
	// are made as large as Disks says yet; nil: they are.
	Was    []DiskSize `msgpack:"was,omitempty"`
	BootID string     `msgpack:"boot_id"` // of this host, when the replica was last joined
	// Moved are the disks, the guest's or the replica's, that are not where they were made.
	Moved []MovedDisk `msgpack:"moved,omitempty"`
	// UserFiles are the files on this node that were given with path=.
	UserFiles []UserFile `msgpack:"user_files,omitempty"`
	// Inodes has, by path, the disk.Inode of each user's file that the replica has opened. It
	// counts only while Prepared is set.
	Inodes map[string]string `msgpack:"inodes,omitempty"`
	// Former is where moved disks were before this node deleted its copy of the guest. They go
	// to the same directories if the guest comes back.
	Former []MovedDisk `msgpack:"former,omitempty"`
	// Unused are files that a disk was moved from, or is on its way to: what of them is no
	// disk of the guest is deleted when nothing is on its way any more.
	Unused []string `msgpack:"unused,omitempty"`
	// Restore is a snapshot that the guest is to go on from; nil: there is none.
	Restore *Restore `msgpack:"restore,omitempty"`
	// Retained is set while the replica and the kept blocks of an epoch give that epoch's disks.
	Retained *Retained `msgpack:"retained,omitempty"`
	// Standing: the running guest stands still until its disk is in the file on record.
	Standing bool `msgpack:"standing,omitempty"`
}

// Retained describes the kept blocks that follow the replica.
type Retained struct {
	Epoch    uint64 `msgpack:"epoch"`
	Resynced bool   `msgpack:"resynced"` // all blocks that had diverged are kept
	Diverged int64  `msgpack:"diverged"` // their bytes
	// BootID is the boot in which later blocks are kept without a sync.
	BootID string `msgpack:"boot_id,omitempty"`
}

// DiskSize is the size of a disk in bytes.
type DiskSize struct {
	Name string `msgpack:"name" json:"name"`
	Size int64  `msgpack:"size" json:"size"`
}

// Moment is when an owner let go of a guest.
type Moment struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"` // of the last checkpoint; 0: it was shut down
}

var (
	Guests        = store.NewTable[Guest]("guests")
	Places        = store.NewTable[Place]("places")
	Leases        = store.NewTable[ha.Record]("leases")
	Shared        = store.NewTable[ha.Cluster]("shared")
	Ends          = store.NewTable[End]("ends")
	Verifications = store.NewTable[Verified]("verified")
)

// End is how the last epoch of a guest's former owner ended, as this node knew it.
type End struct {
	Epoch uint64 `msgpack:"epoch"`
	// Whole: the replica that another node went on with had every acknowledged write.
	Whole bool `msgpack:"whole"`
}

// Verified is the last complete verification of a guest's replica by this
// node.
type Verified struct {
	Time      time.Time `msgpack:"time"`
	State     string    `msgpack:"state"`
	Compared  int64     `msgpack:"compared"`
	Differed  int64     `msgpack:"differed"`
	Repaired  int64     `msgpack:"repaired"`
	Unsettled int64     `msgpack:"unsettled"`
}

// Schema lists the database's migrations, oldest first. The first has nothing
// to do: tables are made when first written.
var Schema = []store.Migration{}
