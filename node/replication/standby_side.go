package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/wire"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// StandbyHost is what the guests of a node share on this side.
type StandbyHost struct {
	Runner  *run.Runner
	Journal *events.Journal
	RAMDir  string
	Trials  *StandbyTrials
	// Dial connects to the other node.
	Dial func(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error)
	// Soon has the owner hear of what is here.
	Soon func()
	// Silent is when the owner fell silent last; the zero Time: never.
	Silent func() time.Time
	// Heard is when the owner was heard last.
	Heard func() time.Time
	// Leading are the owner's bridges that lead to more than guests.
	Leading func() []string
	// Room is how many bytes a copy of the guest's memory may take more here.
	Room func(g *state.Guest) int64
	// Unmounted is where a file system is to be mounted that a file should be on, and is
	// not; empty: there is none.
	Unmounted func(path string) string
	// Inspect runs a query in the lease core.
	Inspect func(ctx context.Context, query func(*ha.Core)) error
	// Find gives this side of a guest; nil: it is not known.
	Find func(id string) *StandbySide
}

// StandbySide is this node's side of one guest.
type StandbySide struct {
	guest    *state.Guest
	host     *StandbyHost
	replica  sync.Mutex // held while the replica is opened, closed or prepared
	waiting  *waiting   // the standby; the guest's goroutine has it, or keepWaiting while that runs
	arrivals arrivals
	reported bool // StandBy has run before; only the guest's goroutine uses it
	stamps   stamps
	opened   map[string]os.FileInfo // the images as the replica opened them last, by path; replica guards it

	expecting chan struct{} // capacity 1: a first checkpoint is on its way
	given     atomic.Int64  // bytes of the guest's memory that have followed it to the other node
}

// StandbyNew is the side of a guest of which nothing is open.
func StandbyNew(host *StandbyHost, guest *state.Guest) *StandbySide {
	return &StandbySide{guest: guest, host: host, expecting: make(chan struct{}, 1)}
}

// candidateEvery is how often the core is told where the replica stands.
const candidateEvery = 200 * time.Millisecond

// StandBy is the role of a node that does not own the guest, until ctx ends: the
// replica is served by the connections that come in; here it is opened after a start
// of the agent, and the core told how good it is.
func (s *StandbySide) StandBy(ctx context.Context) {
	_, err := s.open(ctx)
	if err != nil && !errors.Is(err, errNoReplica) {
		s.guest.Log.Error("cannot open the replica", "error", err)
	}
	if errors.Is(err, vm.ErrLacks) {
		defer task.Start(ctx, s.openLater)()
	}
	defer task.Start(ctx, s.watchHost)()
	defer task.Start(ctx, s.keepWaiting)()
	ticker := time.NewTicker(candidateEvery)
	defer ticker.Stop()
	told := ha.CandidateState{}
	if !s.reported { // a new lease core assumes no replica, and each report costs it a pass over all guests
		told, s.reported = ha.CandidateState{Guest: ha.GuestID(s.guest.ID)}, true
	}
	var last lastCheckpoint
	for {
		s.closeIfImageLost()
		seen, changed := s.guest.Watch()
		if state := s.candidate(ctx); state != told {
			told = state
			s.host.Runner.Core.Tell(state)
		}
		s.lookBack(ctx)
		s.discard()
		if pending := s.releaseImage(ctx, &last); !pending && (seen.Replica == nil || seen.Dormant()) {
			awaitChange(ctx, changed, nil)
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// dormantEvery is how often a guest is checked that has no replica here, or is stopped.
const dormantEvery = 30 * time.Second

// awaitChange waits until one of the channels is ready, for dormantEvery at most.
func awaitChange(ctx context.Context, changed, or <-chan struct{}) (other bool) {
	timer := time.NewTimer(dormantEvery)
	defer timer.Stop()
	select {
	case <-or:
		return true
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
	}
	return false
}

// candidate says whether the replica could be resumed now.
func (s *StandbySide) candidate(ctx context.Context) ha.CandidateState {
	candidate := ha.CandidateState{Guest: ha.GuestID(s.guest.ID)}
	now := s.guest.Now()
	if now.Replica == nil {
		return candidate
	}
	status, err := now.Replica.Status(ctx)
	if err != nil {
		return candidate
	}
	s.stamps.observe(status.Time, guard.Now())
	booted := now.Place.BootID != vm.BootID()
	if bare := booted && !status.Complete; bare != now.Bare {
		s.guest.Change(func(s *state.State) { s.Bare = bare })
	}
	if now.Record.Spec.Protection.Level == vm.ProtectRestart || booted && !status.Complete {
		// The owner says with its outdated flag whether the disks are complete. After a
		// boot of this host they are if they were durable when it went down; memory is
		// lost, so that a guest of any level boots from them.
		candidate.Ready, candidate.Epoch = now.Place.Prepared != 0 && (!booted || now.Replica.Content().Whole), now.Place.Prepared
		return candidate
	}
	candidate.Ready, candidate.Epoch, candidate.Sequence = status.Complete, status.Epoch, status.Sequence
	s.guest.Note(func(s *state.State) { s.Sequence, s.Image = status.Sequence, status.Bytes })
	return candidate
}

var errNoReplica = errors.New("this node has no replica of the guest")

// open gives the replica that is here.
func (s *StandbySide) open(ctx context.Context) (*checkpoint.Replica, error) {
	s.replica.Lock()
	defer s.replica.Unlock()
	return s.openLocked(ctx)
}

func (s *StandbySide) openLocked(ctx context.Context) (*checkpoint.Replica, error) {
	now := s.guest.Now()
	if now.Replica != nil {
		return now.Replica, nil
	}
	place := now.Place
	if place.Prepared == 0 {
		return nil, errNoReplica
	}
	if late := s.lateDisk(); late != "" {
		return nil, fmt.Errorf("open the replica: %w: %s", vm.ErrLacks, late)
	}
	if lost := s.lostImages(); len(lost) > 0 {
		return nil, fmt.Errorf("open the replica: %s was deleted or replaced", lost[0])
	}
	config := checkpoint.ReplicaConfig{
		UUID: s.guest.ID, Epoch: place.Prepared, Dir: s.replicaDir(), RAMDir: s.host.RAMDir,
		MaxRAM: func() int64 { return int64(s.guest.Spec().MemoryFile()) }, Room: func() int64 { return s.host.Room(s.guest) }, BootID: vm.BootID(), Log: s.guest.Log,
		Silent: s.host.Silent, Heard: s.host.Heard, Noted: s.noted, Ledger: s.guest.Ledger(), Retention: s.retention(place),
	}
	for i, d := range place.Disks {
		image := checkpoint.DiskImage{Name: d.Name, Path: s.replicaDisk(d.Name), Size: d.Size}
		if place.Was != nil {
			image.Was = place.Was[i].Size
		}
		config.Disks = append(config.Disks, image)
	}
	if err := os.MkdirAll(s.guest.Layout.Disks(), 0o700); err != nil { // its disks may all be elsewhere
		return nil, fmt.Errorf("open the replica: %w", err)
	}
	held, err := checkpoint.OpenReplica(ctx, config)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(s.checkRetention(place, held), s.sayLeft(place, held), s.noteImages(place)); err != nil {
		return nil, errors.Join(err, held.Close())
	}
	s.guest.Change(func(s *state.State) { s.Replica = held })
	s.grown()
	return held, nil
}

// noted records what people should know.
func (s *StandbySide) noted(kind, text string) {
	s.host.Journal.Record(events.Warning, kind, s.guest.Name(), text)
}

func (s *StandbySide) replicaDir() string { return filepath.Join(s.guest.Layout.State, "replica") }

func (s *StandbySide) replicaDisk(name string) string {
	return s.guest.Placed().Disk(vm.Disk{Name: name}, true).Path
}

// Close lets go of the replica; its streams end.
func (s *StandbySide) Close() {
	s.replica.Lock()
	defer s.replica.Unlock()
	s.closeLocked()
}

func (s *StandbySide) closeLocked() {
	replica := s.guest.Now().Replica
	if replica == nil {
		return
	}
	if err := replica.Close(); err != nil {
		s.guest.Log.Warn("cannot close the replica cleanly", "error", err)
	}
	s.guest.Change(func(s *state.State) { s.Replica = nil })
}

// Owned lets go of a replica of a guest that is this node's, unless it is about to be
// resumed.
func (s *StandbySide) Owned() {
	if s.guest.Now().Taking == nil {
		s.EndWaiting("this node owns the guest")
		s.Close()
		s.discardUndo()
	}
}

// Settled waits until the guest, which runs here, is taken over for good, and deletes what
// is left of its replica.
func (s *StandbySide) Settled(ctx context.Context) {
	if s.guest.Await(ctx, func(s *state.State) bool { return s.Taking == nil }) == nil {
		s.discardUndo()
	}
}

// discardUndo deletes what the disks of a replica that has become the guest could have gone
// back by: whatever they had then, the guest has gone on from there.
func (s *StandbySide) discardUndo() {
	s.replica.Lock() // as soon as the guest is another node's again, they are a replica's
	defer s.replica.Unlock()
	now := s.guest.Now()
	if !now.Mine() || now.Taking != nil || now.Place.Prepared != 0 || now.Replica != nil {
		return
	}
	for _, d := range now.Record.Spec.Disks {
		if err := checkpoint.DiscardUndo(s.replicaDisk(d.Name)); err != nil {
			s.guest.Log.Warn("cannot delete what is left of the guest's replica", "error", err)
		}
	}
}

// Halfway says whether a takeover that was cut off had not come so far that the
// replica is the guest: then what runs must never go on.
func (s *StandbySide) Halfway(ctx context.Context) (bool, error) {
	replica, err := s.open(ctx)
	if errors.Is(err, errNoReplica) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	status, err := replica.Status(ctx)
	return err != nil || status.Memory, err
}

// Waiting is the standby of another node's guest, as its owner hears of it.
func Waiting(s *state.State) (records.Standby, bool) {
	return s.Standby, !s.Mine() && s.Standby.State != ""
}

// Remove deletes the replica.
func (s *StandbySide) Remove() error {
	return replica.Remove(replica.Config{Dir: s.replicaDir(), RAMDir: s.host.RAMDir, Name: s.guest.ID})
}
