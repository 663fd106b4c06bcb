package state

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// Phase is where the replica on the peer stands, in the words of the API.
type Phase string

// Values of Phase.
const (
	Unreplicated Phase = "none"
	Connecting   Phase = "connecting"
	Resync       Phase = "resync"
	Outdated     Phase = "outdated"
	Synced       Phase = "synced"
)

// State is a guest at one moment. It is a copy: nothing in it may be changed.
type State struct {
	Record records.Guest
	Place  records.Place

	// What the lease core decided.
	Owner    ha.NodeID
	Epoch    uint64
	Deadline int64 // CLOCK_BOOTTIME of the lease; 0: none yet
	Arm      uint64
	Taking   *ha.TakeOver // to be resumed here
	Detached bool         // the replica is durably outdated
	Attached bool         // the replica counts, and the peer knows
	counts   bool         // what the lease core was told last of the replica
	Settled  uint64       // how often a change of the record became known to a second voter
	Verdict  ha.Note

	// What the planner of starts decided.
	Plan *scheduler.Start // allowed, not begun yet

	// What is here.
	Machine   *Machine              // nil: no QEMU
	Protector *checkpoint.Protector // of that machine; nil: it is not protected at present
	Replica   *checkpoint.Replica   // open here, of another node's guest; nil: none is
	Known     bool                  // it is known what an earlier agent left running
	Starting  bool                  // an attempt to start it is under way
	Ending    bool                  // QEMU is gone, and what follows is being decided
	Gone      bool                  // removed
	Left      bool                  // gone, because this node left the cluster: its files stay
	Handing   bool                  // it is shut down here to be booted on the peer
	Copying   bool                  // it is off, and its disks are copied to the peer: it is not started
	Failure   string                // why it does not run although it should
	Restarts  []time.Time
	Hold      time.Time // no restart before
	Alarm     string    // one that stands, for people
	Filled    float64   // part of its disks that has come from a backup, while it does

	// As owner.
	Phase     Phase             // of the replica on the peer
	Reason    string            // for it
	Failing   string            // why the replica does not become whole, however often that is tried; empty: it does
	Differs   bool              // the replica counted and was found to differ; until it is repaired
	Verifying *api.Verification // under way; nil: none is
	Trial     api.Trial
	Trying    bool             // what it sends is held for a while, to see what that costs
	Pace      *checkpoint.Pace // of a guest that is about to be moved; nil: it is not

	// As peer.
	Sequence uint64           // of the replica's newest checkpoint
	Image    int64            // bytes that the replica's memory takes here
	Bare     bool             // the replica has lost its memory with a boot of this host: the guest can only be booted
	Standby  records.Standby  // that waits here
	Fallback records.Fallback // what the replica here could go back to
	Lacks    string           // what this host lacks to run the guest; empty: nothing

	self ha.NodeID
}

// Mine says whether this node owns the guest.
func (s *State) Mine() bool { return s.Owner == s.self }

// Leased says whether the guest may run here now.
func (s *State) Leased() bool { return s.Deadline > guard.Now() && s.Mine() }

// Running says whether there is a QEMU of the guest here.
func (s *State) Running() bool { return s.Machine != nil }

// Rising says whether the guest may be about to run: it is being started, or it is
// not known yet what an earlier agent left.
func (s *State) Rising() bool { return !s.Known || s.Starting }

// Dormant reports whether the guest is stopped and nothing is about to start or migrate it.
func (s *State) Dormant() bool {
	return !s.Wanted() && !s.Running() && !s.Rising() && !s.Handing && !s.Copying && s.Taking == nil && s.Record.Move == nil
}

// Wanted says whether the guest is to run. What the former owner's record says does
// not count for one that was taken over: the lease core knows better.
func (s *State) Wanted() bool {
	if s.Taking != nil && s.Record.Epoch < s.Taking.Epoch {
		return s.Taking.Run
	}
	return s.Record.Run
}

// Level is how the guest, which runs here, is to be protected at present. One that was
// moved here without protection has none from the start, although its move is still to be
// ended; an adopted one may have the mirrors of an earlier agent.
func (s *State) Level() string {
	made := s.Record.Move
	if made != nil && made.From != string(s.self) && made.Protection.Level == vm.ProtectNone && s.Machine != nil && !s.Machine.Adopted {
		return vm.ProtectNone
	}
	return s.Record.Spec.Protection.Level
}

// Holds says whether what the guest sends is to be held until the peer has it.
func (s *State) Holds() bool {
	level := s.Level()
	return level == vm.ProtectFT || level == vm.ProtectResume && s.Trying
}

// Restoring is the snapshot that the guest is to go on from; nil: there is none.
func (s *State) Restoring() *records.Restore {
	if r := s.Place.Restore; r != nil && s.Mine() && r.Epoch == s.Epoch {
		return r
	}
	return nil
}

// OwnerName is for people.
func (s *State) OwnerName() string {
	if s.Owner == "" {
		return "(no answer yet)"
	}
	return string(s.Owner)
}
