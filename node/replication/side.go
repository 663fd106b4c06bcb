package replication

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/wire"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// PrimaryHost holds the node-wide dependencies that all primaries share.
type Host struct {
	Runner  *run.Runner
	DB      *store.DB
	Journal *events.Journal
	Alarms  *events.Alarms
	Peer    Peer
	Trials  *Trials
	Place   vm.Place
	Share   *replica.Share    // shares the link to the peer among guests
	Turns   *checkpoint.Turns // staggers the guests' pauses
	// SpareMemory returns how many bytes of RAM this host can spare for a guest's dirty pages.
	Room func(g *state.Guest) int64
	// IsShuttingDown reports whether the agent is shutting down. Alarms then stay raised for the
	// next agent.
	Ends func() bool
	// RPOLimit returns the checkpoint age above which a guest with the given checkpoint interval
	// raises an alarm.
	Late func(guest string, interval time.Duration) time.Duration
}

// Peer is what replication needs from the other node.
type Peer interface {
	Dial(ctx context.Context, purpose, guest string, opts wire.Options) (*wire.Conn, error)
	// SyncRecords synchronizes the guest records of both nodes.
	Compare(ctx context.Context) error
	// IsReachable reports whether the lease core receives the peer's heartbeats.
	Heard() bool
	// AdvertisedInfo returns what the peer last advertised about itself.
	Said() cluster.Info
}

// Primary replicates one guest to the peer while this node owns the guest.
type Side struct {
	Moves    *Moves
	Instants *Instants
	Pacer    Pacer
	Output   *Output

	guest *state.Guest
	host  *Host
	disks []records.DiskSize // virtual sizes; owned by Replicate
	kind  string             // replicationMode of the current protector; owned by Replicate
	wish  wish
	dirty dirtyLogs
	// quiesced is set if the last protector completed a switchover. Replicate owns the field, and
	// RecordExit does after Replicate has returned.
	quiesced bool
	delays   atomic.Bool // QEMU stays alive after the guest's shutdown
	// backgroundVerify is the running background verification, or nil.
	background atomic.Pointer[background]

	mu   sync.Mutex
	lost string // why replication last stopped; empty if the replica was in sync since
}

// NewPrimary returns the primary for a guest. Replication starts with Replicate.
func New(host *Host, guest *state.Guest) *Side {
	s := &Side{Pacer: Pacer{guest}, guest: guest, host: host, wish: wish{guest: guest}}
	s.Moves, s.Instants, s.Output = &Moves{side: s, guest: guest}, &Instants{side: s, guest: guest, host: host}, &Output{side: s}
	return s
}

// Range of the backoff between attempts to connect to the peer's replica.
const (
	firstRetry = 200 * time.Millisecond
	lastRetry  = 5 * time.Second
)

// Replicate keeps the running guest's replica in sync at the currently configured protection level,
// until ctx is canceled. A level change or a reconfiguration replaces the protector.
// Reconfigurations are applied in between, while the disks have no mirrors.
func (s *Side) Keep(ctx context.Context, m *state.Machine) {
	defer s.End() // an adopted machine has a protector even if ctx is already canceled
	defer s.endAlarms(alarmTracking)
	s.complete(ctx, m)
	s.Instants.endLeft(ctx, m)
	s.Moves.found(ctx, m)
	defer task.Start(ctx, func(ctx context.Context) { s.Output.follow(ctx, m) })()
	defer task.Start(ctx, func(ctx context.Context) { s.finishShutdown(ctx, m) })()
	letBegin(ctx, m)
	s.delays.Store(false)
	for ctx.Err() == nil {
		s.delayExit(ctx, m)
		s.agreeOnSizes(ctx, m)
		level := s.level()
		if s.guest.Now().Protector != nil && (s.kind != kindOf(level) || level == vm.ProtectNone) {
			// The level changed during adoption, or the previous agent was killed before it had
			// stopped the mirrors. stopMirror reports its own failure.
			_ = s.stopMirror(ctx)
			s.End()
		}
		same, changed := context.WithCancel(ctx)
		watcher := task.Start(same, func(ctx context.Context) {
			if s.guest.Await(ctx, func(now *state.State) bool { return kindOf(now.Level()) != kindOf(level) || s.wish.asked.Load() != nil }) == nil {
				changed()
			}
		})
		if level == vm.ProtectNone {
			s.storePromotion()
			s.settleUnprotected(same, m)
		} else {
			s.protectWhile(same, m)
		}
		unmirrored := ctx.Err()
		if unmirrored == nil {
			if s.guest.Now().Phase == state.Synced { // a migration must not rely on mirrors that are being stopped
				s.guest.Change(func(s *state.State) { s.Phase, s.Reason = state.Outdated, "its protection is being changed" })
			}
			s.sayAsked()
			unmirrored = s.stopMirror(ctx)
		}
		s.End()
		watcher()
		changed()
		s.doAsked(ctx, unmirrored)
	}
}

// replicationMode maps protection levels that differ only in output buffering to the same value.
func kindOf(level string) string {
	if level == vm.ProtectFT {
		return vm.ProtectResume
	}
	return level
}

// resumeGracePeriod is how long a guest that has just resumed here gets the CPUs to itself before
// its memory is copied. Its clients are waiting for it at that moment.
const firstSteps = 300 * time.Millisecond

func letBegin(ctx context.Context, m *state.Machine) {
	if m != nil && m.Open != nil && !m.Adopted {
		task.Pause(ctx, firstSteps)
	}
}

func (s *Side) level() string {
	now := s.guest.Now()
	return now.Level()
}

// runUnprotected marks the guest as unreplicated, resumes it if a previous agent left it paused,
// and blocks until ctx is canceled.
func (s *Side) settleUnprotected(ctx context.Context, m *state.Machine) {
	s.guest.Change(func(s *state.State) { s.Phase, s.Reason = state.Unreplicated, "" })
	if len(s.guest.Now().Place.Sizes) > 0 && ctx.Err() == nil { // the next agent need not look for mirrors
		if err := s.guest.WritePlace(func(p *records.Place) { p.Sizes = nil }); err != nil {
			s.guest.Log.Warn("cannot store that the guest has no disk mirrors", "error", err)
		}
	}
	if m.Adopted {
		if err := m.EndLeftPause(ctx); err != nil {
			s.guest.Log.Warn("cannot continue the guest that this agent adopted", "error", err)
		}
	}
	<-ctx.Done()
}

// CloseProtector closes the protector that serves the mirrors, if there is one. Call it only when
// QEMU has exited, is being left to the next agent, or has no mirrors any more.
func (s *Side) End() {
	protector := s.guest.Now().Protector
	if protector == nil {
		return
	}
	s.guest.Change(func(s *state.State) { s.Protector = nil })
	s.repaired(nil)
	s.quiesced = protector.Quiesced()
	if err := protector.Close(); err != nil {
		s.guest.Log.Warn("cannot stop the protection cleanly", "error", err)
	}
}

// runProtected replicates the guest until ctx is canceled, reconnecting with backoff.
func (s *Side) protectWhile(ctx context.Context, m *state.Machine) {
	defer s.endAlarms(alarmProtection, alarmResync, alarmCheckpoint)
	defer s.setFailing("")
	name := s.guest.Name()
	s.Instants.once.Lock() // only one party at a time may number the guest's pauses
	protector, err := s.protectorOf(ctx, m)
	s.Instants.once.Unlock()
	if err != nil {
		if ctx.Err() == nil {
			s.host.Alarms.Set(alarmProtection, name, true, fmt.Sprintf("%s cannot be protected: %v", name, err))
			s.setFailing(events.OneLine(err.Error()))
			<-ctx.Done()
		}
		return
	}
	s.host.Alarms.Set(alarmProtection, name, false, "")
	defer task.Start(ctx, func(ctx context.Context) { s.watchCheckpoints(ctx, protector) })()
	retry, mirrored, failed := firstRetry, s.keepMirror(ctx, m, protector), failures{}
	for ctx.Err() == nil {
		began, silent := time.Now(), !s.host.Peer.Heard()
		if !mirrored {
			err = s.startMirror(ctx, m, protector)
			mirrored = err == nil
		}
		if mirrored {
			s.Output.outdated(m.Epoch) // the resync and the first checkpoint may take long
			err = s.protectOnce(ctx, m, protector)
			s.Output.unlink()
		}
		// An exited QEMU has written nothing since its last acknowledged write, so the replica is
		// still valid. Marking it outdated now would prevent a switchover.
		if errors.Is(err, checkpoint.ErrHandedOver) || m.Dying(ctx, err) {
			<-ctx.Done()
		}
		if ctx.Err() != nil {
			return
		}
		if time.Since(began) > lastRetry {
			retry = firstRetry
		}
		failed = s.countFailure(failed, err, silent, time.Now())
		// Writes may have bypassed a failed mirror. Starting a new mirror makes the resync compare
		// them.
		mirrored = mirrored && !errors.Is(err, vm.ErrMirror)
		if err := s.detach(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
		s.Output.outdated(m.Epoch)
		s.noteLost(err)
		back := s.rest(ctx, retry, silent)
		if retry = min(2*retry, lastRetry); back {
			retry = firstRetry
		}
	}
}

// markOutdated durably marks the peer's replica as outdated.
func (s *Side) detach(ctx context.Context) error { return s.guest.Detach(ctx, s.host.Runner.Core) }

func (s *Side) noteLost(err error) {
	reason := "the connection to the peer was lost"
	if err != nil {
		reason = events.OneLine(err.Error())
	}
	before := s.setLost(reason)
	s.guest.Change(func(s *state.State) { s.Phase, s.Reason = state.Outdated, reason })
	if withoutNumbers(before) != withoutNumbers(reason) {
		s.host.Journal.Record(events.Warning, "replication-lost", s.guest.Name(), "replication to the peer has stopped: "+reason)
	}
}

// setStopReason records why replication stopped and returns the previous reason.
func (s *Side) setLost(reason string) (before string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before, s.lost = s.lost, reason
	return before
}

// lastStopReason returns why replication last stopped, or "" if the replica has been in sync since.
func (s *Side) lostBefore() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lost
}

// beginAttempt sets the phase for a new attempt. It clears the failure reason of the previous
// attempt unless the peer is still unreachable. Other reasons, such as a disk resize, stay because
// they explain why the replica is outdated.
func (s *Side) begins(phase state.Phase) {
	lost, answers := s.lostBefore(), phase == state.Resync || s.host.Peer.Heard()
	s.guest.Change(func(s *state.State) {
		if s.Phase = phase; answers && s.Reason == lost {
			s.Reason = ""
		}
	})
}

// waitBeforeRetry waits for delay. It returns true early if an unreachable peer becomes reachable.
func (s *Side) rest(ctx context.Context, span time.Duration, silent bool) (back bool) {
	ctx, cancel := context.WithTimeout(ctx, span)
	defer cancel()
	for ctx.Err() == nil {
		heard := s.host.Peer.Heard()
		if heard && silent {
			return true
		}
		silent = !heard
		task.Pause(ctx, firstRetry)
	}
	return false
}

// withoutNumbers strips the digits from text, so that failures with the same cause compare equal.
func withoutNumbers(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsDigit(r) {
			return -1
		}
		return r
	}, text)
}

// replicateOnce connects to the peer and replicates until the connection is lost.
func (s *Side) protectOnce(ctx context.Context, m *state.Machine, p *checkpoint.Protector) error {
	s.begins(state.Connecting)
	if err := compare(ctx, s); err != nil {
		return err
	}
	// Boot files are sent in parallel with the disk resync. The checkpoint stream waits for them.
	// Without checkpoints the disk stream waits instead, so that the replica is never in sync
	// without its boot files.
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	booted := make(chan struct{})
	defer task.Start(ctx, func(ctx context.Context) {
		defer close(booted)
		if err := s.sendBoot(ctx); err != nil {
			fail(err)
		}
	})()
	dial := func(purpose string) checkpoint.Dial {
		return func(ctx context.Context) (checkpoint.Stream, mirror.Peer, error) {
			if purpose == records.PurposeCheckpoint || !p.Copies() {
				<-booted
			}
			if err := context.Cause(ctx); err != nil {
				return nil, mirror.Peer{}, err
			}
			return s.openReplication(ctx, m, purpose)
		}
	}
	s.begins(state.Resync)
	return p.Protect(ctx, dial(records.PurposeDisks), dial(records.PurposeCheckpoint), s.interval)
}

// openReplication opens one stream to the peer's replica.
func (s *Side) openReplication(ctx context.Context, m *state.Machine, purpose string) (checkpoint.Stream, mirror.Peer, error) {
	conn, err := s.host.Peer.Dial(ctx, purpose, s.guest.ID, wire.Options{WriteTimeout: 10 * time.Second})
	if err != nil {
		return nil, mirror.Peer{}, err
	}
	now := s.guest.Now()
	answer, err := ask(ctx, conn, records.OpenRequest{Epoch: m.Epoch, Disks: s.disks, From: now.Place.From, Spec: now.Record.Revision()})
	if err != nil {
		return nil, mirror.Peer{}, err
	}
	return conn, peerOf(answer), nil
}

func peerOf(answer records.OpenAnswer) mirror.Peer {
	return mirror.Peer{Replica: answer.Replica, Holds: answer.Holds, Holes: answer.Holes, Ledger: answer.Ledger}
}

func (s *Side) interval() time.Duration { return s.guest.Spec().Protection.Interval() }

// Pacer controls how fast a guest's disks and memory are copied to the peer.
type Pacer struct{ guest *state.Guest }

func (p Pacer) now() checkpoint.Pace {
	if pace := p.guest.Now().Pace; pace != nil {
		return *pace
	}
	return checkpoint.Pace{}
}

// Change modifies the pace of the guest's migration. It does nothing if no migration is running.
func (p Pacer) Change(change func(*checkpoint.Pace)) {
	p.guest.Change(func(s *state.State) {
		if s.Pace != nil {
			pace := *s.Pace
			change(&pace)
			s.Pace = &pace
		}
	})
}

// diskRate returns the lower of the guest's resync rate and its migration bandwidth, or 0 for no
// limit.
func (p Pacer) diskRate() int64 {
	own, move := int64(p.guest.Spec().Protection.ResyncRate), p.now().Rate
	if own == 0 || move == 0 {
		return max(own, move)
	}
	return min(own, move)
}

// ListenForMirrors starts serving the recorded mirrors of an adopted machine. Call it before the
// first QMP command, because QEMU may hang until its mirrors are served.
func (s *Side) Listen(m *state.Machine) error {
	if err := s.guest.Ledger().Adopt(); err != nil {
		return err
	}
	now := s.guest.Now()
	if m.Memory != nil || len(now.Place.Sizes) != len(now.Record.Spec.Disks) {
		return nil
	}
	if now.Record.Spec.Protection.Level == vm.ProtectNone && len(now.Place.Sizes) == 0 { // with recorded sizes it may still have mirrors
		return nil
	}
	s.disks = now.Place.Sizes
	protector, err := s.newProtector(m)
	if err == nil {
		s.guest.Change(func(s *state.State) { s.Protector = protector })
	}
	return err
}

// ensureProtector returns the machine's protector and creates it if necessary. An adopted machine
// already has one.
func (s *Side) protectorOf(ctx context.Context, m *state.Machine) (*checkpoint.Protector, error) {
	if p := s.guest.Now().Protector; p != nil {
		return p, nil
	}
	sizes, err := sizesOf(ctx, m)
	if err != nil {
		return nil, err
	}
	if err := s.guest.WritePlace(func(p *records.Place) { p.Sizes = sizes }); err != nil {
		return nil, err
	}
	s.disks = sizes
	protector, err := s.newProtector(m)
	if err == nil {
		s.guest.Change(func(s *state.State) { s.Protector = protector })
	}
	return protector, err
}

// isOutdatedIn reports whether the peer's replica is durably marked outdated in the given epoch.
func (s *Side) detachedIn(epoch uint64) bool {
	now := s.guest.Now()
	return now.Detached && now.Epoch == epoch
}

// newProtector creates a protector for the machine. The protector starts listening immediately.
func (s *Side) newProtector(m *state.Machine) (*checkpoint.Protector, error) {
	spec, layout, pid := s.guest.Spec(), s.guest.Layout, m.Guard().PID()
	s.kind = kindOf(spec.Protection.Level)
	target, export := run.MirrorSocket(layout), run.ExportSocket(layout)
	config := checkpoint.ProtectorConfig{
		UUID: s.guest.ID, Epoch: m.Epoch, Spec: records.Hardware(spec), Counter: filepath.Join(layout.State, "sequence"),
		Map:    mirror.MapOptions{Path: run.MapFile(layout), Instance: fmt.Sprintf("%s %d", vm.BootID(), pid), Load: m.Adopted},
		Rate:   s.Pacer.diskRate,
		Mirror: m.Mirror(target, export), Target: target, Export: export, Machine: m,
		Room:     func() int64 { return s.host.Room(s.guest) },
		Outdated: s.detachedIn(m.Epoch), Detached: func() bool { return s.detachedIn(m.Epoch) }, Degrade: s.detach, Synced: s.synced,
		Share: s.host.Share, Pace: s.Pacer.now, Turns: s.host.Turns, PID: pid, Log: s.guest.Log,
		DiskFiles: s.diskFiles,
		Activity: &checkpoint.ActivityConfig{
			Ledger: s.guest.Ledger(), Tracking: s.tracking(m),
			Watch:  func(ctx context.Context) (io.Closer, error) { return guard.Watch(ctx, layout.Sentinel()) },
			HotSet: func() int64 { return s.guest.Spec().Protection.HotSetLimit() },
		},
	}
	for _, d := range s.disks {
		config.Disks = append(config.Disks, checkpoint.Disk{Name: d.Name, Size: d.Size})
	}
	if spec.Protection.Resumes() {
		config.RAM, config.RAMSize = layout.RAM(), int64(spec.MemoryFile())
		config.Output, config.Budget = s.Output, s.Output.budget
		config.Lost = m.LostTime
		config.Connections = func() []byte { return m.Connections.Load().List() } // set before the first checkpoint
		config.Dirty, config.Screen = s.dirtyLog(m), s.screenOf(m)
	}
	return checkpoint.NewProtector(config)
}

// onSynced is called when a resync has completed. It marks the replica as in sync.
func (s *Side) synced(ctx context.Context) error {
	if err := s.guest.Attach(ctx, s.host.Runner.Core); err != nil {
		return err
	}
	s.setLost("")
	s.guest.Change(func(s *state.State) { s.Phase, s.Reason, s.Failing = state.Synced, "", "" })
	name := s.guest.Name()
	s.host.Alarms.Set(alarmResync, name, false, "")
	protector := s.guest.Now().Protector
	s.repaired(protector)
	text := fmt.Sprintf("the replica of %s is complete", name)
	if protector != nil {
		text += ": " + resyncText(protector.Disks())
		if protector.Disks().Full {
			s.noteVerified()
		}
	}
	s.host.Journal.Record(events.Info, "replica-synced", name, text)
	return nil
}

// InvalidateCheckpoints tells the peer that the guest was stopped on purpose, so that a failover
// does not resume it from a checkpoint.
func (s *Side) Void(ctx context.Context, reason string) {
	p := s.guest.Now().Protector
	if p == nil {
		return
	}
	if err := p.Void(ctx, reason); err != nil {
		s.guest.Log.Info("cannot invalidate the checkpoints; they are not used, because the guest must stay stopped", "error", err)
	}
}
