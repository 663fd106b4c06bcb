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

// SecondaryHost holds the node-wide dependencies that all secondaries share, and serves the other
// node's replication connections.
type StandbyHost struct {
	Runner  *run.Runner
	Journal *events.Journal
	RAMDir  string
	Trials  *StandbyTrials
	// Dial connects to the other node.
	Dial func(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error)
	// NotifyPeer schedules sending this node's state to the peer. It does not block.
	Soon func()
	// PeerSilentAt returns when the owner last became unreachable, or the zero Time if it never
	// did.
	Silent func() time.Time
	// PeerLastSeen returns when the last message from the owner arrived.
	Heard func() time.Time
	// PeerUplinkedBridges returns the owner's bridges that connect to more than other guests.
	Leading func() []string
	// SpareMemory returns how many more bytes the guest's memory image may use on this host.
	Room func(g *state.Guest) int64
	// Unmounted returns the mount point of the file system that path belongs on if that file system
	// is not mounted, and "" otherwise.
	Unmounted func(path string) string
	// Inspect runs a query in the lease core.
	Inspect func(ctx context.Context, query func(*ha.Core)) error
	// Find returns the secondary of a guest, or nil if the guest is unknown.
	Find func(id string) *StandbySide
}

// Secondary holds one guest's replica and standby while the peer owns the guest, and promotes them
// on failover.
type StandbySide struct {
	guest    *state.Guest
	host     *StandbyHost
	replica  sync.Mutex // held while the replica is opened, closed or prepared
	waiting  *waiting   // owned by maintainStandby while that runs, else by the guest's goroutine
	arrivals arrivals
	reported bool // Run has been called before; only the guest's goroutine uses it
	stamps   stamps
	opened   map[string]os.FileInfo // the images as last opened, by path; guarded by replicaMu

	expecting chan struct{} // signals that a first checkpoint is on its way; capacity 1
	given     atomic.Int64  // bytes of memory served in post-copy migrations
}

// NewSecondary returns the secondary for a guest. It does not open the replica.
func StandbyNew(host *StandbyHost, guest *state.Guest) *StandbySide {
	return &StandbySide{guest: guest, host: host, expecting: make(chan struct{}, 1)}
}

// replicaPollInterval is how often the replica is checked for changes to report to the lease core.
const candidateEvery = 200 * time.Millisecond

// Run performs the secondary role until ctx is canceled. It opens the replica after an agent start,
// maintains the standby, and reports to the lease core whether failover is possible. The
// replication streams themselves are served by SecondaryHost.Handlers.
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

// dormantPollInterval is how often a guest is checked that is stopped or has no replica here.
const dormantEvery = 30 * time.Second

// awaitChange waits until changed or wake is ready, for at most dormantPollInterval. It reports
// whether wake was ready.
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

// candidate returns the replica's readiness for failover, in the form that the lease core expects.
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
		// The owner's outdated flag determines whether the disks are in sync. After a reboot of
		// this host they also must have been durable when it went down. The memory image is lost
		// then, so the guest boots from its disks at any protection level.
		candidate.Ready, candidate.Epoch = now.Place.Prepared != 0 && (!booted || now.Replica.Content().Whole), now.Place.Prepared
		return candidate
	}
	candidate.Ready, candidate.Epoch, candidate.Sequence = status.Complete, status.Epoch, status.Sequence
	s.guest.Note(func(s *state.State) { s.Sequence, s.Image = status.Sequence, status.Bytes })
	return candidate
}

var errNoReplica = errors.New("this node has no replica of the guest")

// open returns the local replica and opens it if necessary. It fails with errNoReplica if there is
// none.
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
	if err := os.MkdirAll(s.guest.Layout.Disks(), 0o700); err != nil { // may not exist if all disks are relocated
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

// warn logs a warning event for the guest.
func (s *StandbySide) noted(kind, text string) {
	s.host.Journal.Record(events.Warning, kind, s.guest.Name(), text)
}

func (s *StandbySide) replicaDir() string { return filepath.Join(s.guest.Layout.State, "replica") }

func (s *StandbySide) replicaDisk(name string) string {
	return s.guest.Placed().Disk(vm.Disk{Name: name}, true).Path
}

// Close closes the replica, which ends its streams.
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

// OnOwnership stops the standby, closes the replica and deletes its undo logs once this node owns
// the guest. It does nothing while a failover is pending, which still needs them.
func (s *StandbySide) Owned() {
	if s.guest.Now().Taking == nil {
		s.EndWaiting("this node owns the guest")
		s.Close()
		s.discardUndo()
	}
}

// CleanUpAfterFailover waits until the failover of the guest to this node is complete, then deletes
// the replica's undo logs.
func (s *StandbySide) Settled(ctx context.Context) {
	if s.guest.Await(ctx, func(s *state.State) bool { return s.Taking == nil }) == nil {
		s.discardUndo()
	}
}

// discardUndo deletes the undo logs of a replica that has been promoted. The guest has continued
// from the disks, so they must not be rolled back any more.
func (s *StandbySide) discardUndo() {
	s.replica.Lock() // the disks become a replica again as soon as the owner changes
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

// IsFailoverIncomplete reports whether a failover was interrupted before the replica was activated.
// A QEMU left over from such a failover must never be resumed.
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

// StandbyStatus returns the state of the local standby, as reported to the guest's owner. The bool
// is false if this node owns the guest or has no state to report.
func Waiting(s *state.State) (records.Standby, bool) {
	return s.Standby, !s.Mine() && s.Standby.State != ""
}

// RemoveReplica deletes the replica's metadata and memory image, but not its disk images.
func (s *StandbySide) Remove() error {
	return replica.Remove(replica.Config{Dir: s.replicaDir(), RAMDir: s.host.RAMDir, Name: s.guest.ID})
}
