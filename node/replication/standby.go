package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

var errStandbyStart = errors.New("it could not start")

// Standby maintains the QEMU process that waits on this node for a failover or a post-copy migration of the guest.
type Standby struct {
	localGuest
	qemu            *standbyQEMU // nil if there is none; needs no lock: maintain owns it while running, and the guest's goroutine otherwise
	incoming        incomingSlot
	firstCheckpoint chan struct{} // signals that a first checkpoint is on its way; capacity 1
	// leftMemory is the state of the guest that this node has switched over, while its memory is retained in place of a standby.
	leftMemory atomic.Pointer[replica.OutgoingCheckpoint]

	switchoverAnnouncedAt  atomic.Pointer[time.Time]
	hasPresentGenerationID atomic.Bool // a standby is ready, and its ID is not a fresh one
}

// standbyQEMU is a pre-started QEMU that waits for the guest's device state. It has the replica's
// memory image and disks open while checkpoints are applied to them. It executes no guest code
// until a failover has made this node the guest's owner.
type standbyQEMU struct {
	*state.Machine
	startedAt time.Time
	checkedAt time.Time              // when stopIfUnfit last compared it with the spec and the files
	hardware  string                 // hash of the spec it was started with
	files     map[string]os.FileInfo // memory image, disks and QEMU binary at the time of the start
	sizes     map[string]int64       // their sizes, which stat does not report for a block device
	cds       []string               // CD images in its drives
	incoming  *incomingMigration     // the post-copy migration it waits for; nil if it waits for a failover

	generation standbyGeneration
}

// Range of the backoff between restarts of a failing standby.
const (
	minStandbyBackoff = time.Second
	maxStandbyBackoff = 30 * time.Second
)

const (
	// standbyCheckInterval is how often an unused standby is checked. A failover checks it again.
	standbyCheckInterval = time.Second
	// standbyKillTimeout is how long a killed standby may take to exit.
	standbyKillTimeout = 15 * time.Second
	// guardExitTimeout is how long the guard of a killed standby may take to exit after its QEMU.
	// It also limits the attempt to kill a stuck guard.
	guardExitTimeout = time.Second
)

// maintain keeps a standby QEMU running for the replica until ctx is canceled. It leaves the
// standby running when it returns, so that a failover can use it.
func (s *Standby) maintain(ctx context.Context) {
	ticker := time.NewTicker(replicaPollInterval)
	defer ticker.Stop()
	backoff, notBefore := minStandbyBackoff, time.Time{}
	for {
		current, changed := s.guest.Watch()
		if a := s.incoming.take(); a != nil && ctx.Err() == nil {
			s.runIncoming(ctx, a)
		}
		if ctx.Err() != nil {
			return
		}
		ram, reason := s.memoryImage(ctx)
		if ctx.Err() == nil {
			s.stopIfUnfit(ram, reason)
		}
		var dead <-chan struct{}
		if s.qemu != nil {
			dead = s.qemu.Done()
		}
		switch {
		case ctx.Err() != nil:
			return
		case reason != "":
			s.setStatus(model.StandbyOff, reason)
		case s.qemu == nil && time.Now().After(notBefore):
			if err := s.start(ctx, ram); err == nil {
				continue
			} else if ctx.Err() == nil {
				s.reportFailure(fmt.Errorf("%w: %w", errStandbyStart, err))
				notBefore, backoff = time.Now().Add(backoff), min(2*backoff, maxStandbyBackoff)
			}
		}
		if reason != "" && s.qemu == nil && (current.Replica() == nil || current.IsStoppedAndIdle()) && awaitChange(ctx, changed, s.firstCheckpoint) {
			continue
		}
		select {
		case <-ticker.C:
		case <-s.firstCheckpoint:
		case <-dead:
			end, _ := s.qemu.Exited()
			if time.Since(s.qemu.startedAt) > maxStandbyBackoff {
				backoff = minStandbyBackoff
			}
			s.Stop("")
			s.reportFailure(fmt.Errorf("it stopped: %s", end))
			notBefore, backoff = time.Now().Add(backoff), min(2*backoff, maxStandbyBackoff)
		case <-ctx.Done():
			return
		}
	}
}

// stopIfUnfit stops the standby if reason is not empty or the standby could not resume the
// guest.
func (s *Standby) stopIfUnfit(ram, reason string) {
	if s.qemu == nil {
		return
	}
	_, hasImage := s.qemu.files[ram]
	isCheckDue := !hasImage || time.Since(s.qemu.checkedAt) >= standbyCheckInterval
	if reason == "" && isCheckDue {
		s.qemu.checkedAt = time.Now()
		reason = s.qemu.unfitReason(s.guest, ram)
	}
	if reason == "" && !s.qemu.generation.suits(s.wantedGeneration()) {
		reason = "it needs another VM generation ID"
	}
	if _, ended := s.qemu.Exited(); reason != "" && !ended {
		s.Stop(reason)
	}
}

// expectFirstCheckpoint triggers the start of a standby while the first checkpoint is still being
// transferred. The memory image is filled while the standby has it open.
func (s *Standby) expectFirstCheckpoint(ctx context.Context, replica *checkpoint.Replica) {
	if s.guest.Spec().NoStandbyReason() != "" {
		return
	}
	if err := replica.PrepareRAMFile(ctx); err != nil {
		s.guest.Log.Info("the guest's standby starts when its first checkpoint is here", "reason", err)
		return
	}
	select {
	case s.firstCheckpoint <- struct{}{}:
	default:
	}
}

// memoryImage returns the path of the memory image for a standby, or the reason why there should be
// no standby.
func (s *Standby) memoryImage(ctx context.Context) (ram, reason string) {
	now := s.guest.State()
	if why := now.Record().Spec.NoStandbyReason(); why != "" {
		return "", why
	}
	if now.Replica() == nil || now.LocalState().Prepared == 0 {
		return "", "the replica is not set up yet"
	}
	status, err := now.Replica().Status(ctx)
	switch {
	case err != nil:
		return "", "the replica does not answer: " + err.Error()
	case !status.Resumable && status.IncomingRAMPath == "":
		return "", "the replica has no checkpoint yet"
	case len(now.LocalState().Disks) != len(now.Record().Spec.LocalDisks()):
		return "", "the guest's disks differ from those of its replica"
	case now.MissingHostPrerequisites() != "":
		return "", now.MissingHostPrerequisites()
	case status.IncomingRAMPath != "": // the incoming image supersedes the existing one
		return status.IncomingRAMPath, ""
	}
	return status.RAMPath, ""
}

// start starts the standby QEMU. The standby needs no lease, because its guard lets it run
// the guest only after a failover has begun a new ownership epoch.
func (s *Standby) start(ctx context.Context, ram string) error {
	s.setStatus(model.StandbyStarting, "")
	// Check the spec again. If the guest has just lost its protection, discardUnneededCopy may have
	// deleted its files before the status above was set.
	if why := s.guest.Spec().NoStandbyReason(); why != "" {
		s.setStatus(model.StandbyOff, why)
		return nil
	}
	prepared := s.guest.State().LocalState().Prepared
	options := vm.StartOptions{Incoming: true, UseReplicaDisks: true, NICsDisconnected: true}
	request := s.host.Runner.NewStartRequest(s.guest, prepared+1, guard.NoLeaseDeadline, options)
	request.Layout.RAMFile = ram
	// Remember the QEMU binary along with the disks and the memory image, so that a QEMU upgrade
	// restarts the standby. Only the installed QEMU is tested for whether it can load the guest's
	// state.
	disks := vm.DiskPaths(specs.Spec{Disks: request.Spec.LocalDisks()}, request.Layout, true)
	w, err := newStandbyQEMU(request.Spec, append(disks, ram, s.host.Runner.Host.QEMU))
	if err != nil {
		return err
	}
	w.cds = vm.CDImagePaths(request.Spec, request.Layout)
	w.generation = s.wantedGeneration()
	request.Options.GenerationID = w.generation.id
	m := &state.Machine{Epoch: prepared}
	if m.Machine, err = vm.Start(ctx, s.host.Runner.Platform, request); err != nil {
		return err
	}
	if _, err := m.CPUID(ctx); err != nil {
		s.guest.Log.Debug("cannot query the standby's CPU in advance; a failover queries it again", "error", err)
	}
	w.Machine = m
	s.qemu = w
	s.hasPresentGenerationID.Store(!w.generation.isFresh)
	s.setStatus(model.StandbyReady, "")
	name := s.guest.Name()
	text := fmt.Sprintf("the standby of %s is ready on this node: process %d, started in %d ms",
		name, m.Guard().QEMUPID(), time.Since(w.startedAt).Milliseconds())
	s.host.Journal.Record(events.Info, "standby-ready", name, text)
	return nil
}

// newStandbyQEMU returns a standbyQEMU that has no process yet. It notes the inodes and sizes of
// files before QEMU opens them, so that a later replacement is detected.
func newStandbyQEMU(spec specs.Spec, files []string) (*standbyQEMU, error) {
	w := &standbyQEMU{startedAt: time.Now(), hardware: string(records.HardwareHash(spec)), files: map[string]os.FileInfo{}, sizes: map[string]int64{}}
	for _, path := range files {
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		w.files[path], w.sizes[path] = info, disk.VirtualSize(path, specs.FormatRaw)
	}
	return w, nil
}

// unfitReason returns why the standby could not resume the guest with the memory image ram, or ""
// if it could. Unlike mismatch, it also checks the CD drives.
func (w *standbyQEMU) unfitReason(g *state.Guest, ram string) string {
	if !slices.Equal(w.cds, vm.CDImagePaths(g.Spec(), g.Layout)) {
		return "the guest's CD has changed"
	}
	return w.mismatch(g.Spec(), ram)
}

// mismatch returns how spec, ram or the open files differ from those that the standby was started
// with, or "" if they match.
func (w *standbyQEMU) mismatch(spec specs.Spec, ram string) string {
	if w.hardware != string(records.HardwareHash(spec)) {
		return "the hardware of the guest has changed"
	}
	if _, ok := w.files[ram]; !ok {
		return "the memory image of the replica was replaced"
	}
	for path, was := range w.files {
		now, err := os.Stat(path)
		if err != nil || !os.SameFile(was, now) || w.sizes[path] != disk.VirtualSize(path, specs.FormatRaw) {
			return fmt.Sprintf("the file %s was replaced", path)
		}
	}
	return ""
}

// Exists reports whether a standby exists.
func (s *Standby) Exists() bool { return s.qemu != nil }

// Stop kills the standby, if any, and waits for it to exit. reason is logged and shown in
// the standby's status.
func (s *Standby) Stop(reason string) {
	w := s.qemu
	if w == nil {
		return
	}
	s.qemu = nil
	s.hasPresentGenerationID.Store(false)
	w.KillNow()
	if w.incoming != nil {
		w.incoming.abort()
	}
	select {
	case <-w.Guard().QEMUExited():
	case <-time.After(standbyKillTimeout): // QEMU is stuck in the kernel; the next start reports that
	}
	select {
	case <-w.Done():
	case <-time.After(guardExitTimeout): // an unresponsive guard would block the next start
		ctx, cancel := context.WithTimeout(context.Background(), guardExitTimeout)
		defer cancel()
		if err := s.host.Runner.Platform.Guards().KillUnresponsive(ctx, s.guest.Layout.GuardConfigPath()); err != nil && !errors.Is(err, guard.ErrGone) {
			s.guest.Log.Warn("the guard of the guest's standby does not stop", "error", err)
		}
	}
	w.Close()
	s.host.Runner.CleanUpAfterExit(s.guest)
	s.setStatus(model.StandbyOff, reason)
	s.guest.Log.Info("the guest's standby was stopped", "reason", reason)
}

// markPromoted forgets the process, which now runs the guest.
func (s *Standby) markPromoted() {
	s.qemu = nil
	s.hasPresentGenerationID.Store(false)
	s.switchoverAnnouncedAt.Store(nil)
	s.setStatus("", "")
}

func (s *Standby) reportFailure(err error) {
	reason, name := events.JoinLines(err.Error()), s.guest.Name()
	s.publishStatus(records.StandbyStatus{State: model.StandbyOff, Reason: reason, StartFailed: errors.Is(err, errStandbyStart)})
	text := fmt.Sprintf("%s has no standby on this node, so a failover must start a new QEMU and takes longer: %s", name, reason)
	s.host.Journal.Record(events.Warning, "standby-failed", name, text)
}

func (s *Standby) setStatus(standbyState, reason string) {
	s.publishStatus(records.StandbyStatus{State: standbyState, Reason: reason})
}

func (s *Standby) publishStatus(status records.StandbyStatus) {
	if s.guest.State().StandbyStatus() == status {
		return
	}
	s.guest.SetStandbyStatus(status)
	// Only the owner displays the status. Every node sets it for a new guest, so telling all would cost N² syncs.
	if owner := s.partner(); owner != "" {
		s.host.Peers.TriggerSyncWith(owner)
	}
}

// prepareIncoming has Standby.maintain start an incoming QEMU, and waits until that QEMU is ready.
func (s *Standby) prepareIncoming(ctx context.Context, from string, request records.PostCopyRequest) (*incomingMigration, error) {
	now := s.guest.State()
	if now.Owner() != ha.NodeID(from) || now.Epoch() != request.Epoch || now.LocalState().Prepared != request.Epoch {
		return nil, refuse(model.Conflict, "this node has no replica of the guest at epoch %d", request.Epoch)
	}
	a := &incomingMigration{
		memory: records.IncomingPostCopy{Epoch: request.Epoch, Token: request.Token, From: from},
		ready:  make(chan error, 1), requestDone: make(chan struct{}),
	}
	s.incoming.put(a)
	ctx, cancel := context.WithTimeout(ctx, incomingTimeout)
	defer cancel()
	select {
	case err := <-a.ready:
		if err != nil {
			err = refuse(model.Conflict, "cannot start a QEMU for the incoming guest: %v", err)
		}
		return a, err
	case <-ctx.Done():
		return a, refuse(model.Failed, "the QEMU for the incoming guest was not ready within %v", incomingTimeout)
	}
}

// runIncoming starts the incoming QEMU and supervises it until this node owns the guest or the
// migration is aborted. It runs on the goroutine of Standby.maintain.
func (s *Standby) runIncoming(ctx context.Context, a *incomingMigration) {
	s.Stop("a post-copy migration is starting")
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.PostCopy = &a.memory }); err != nil {
		a.ready <- err
		return
	}
	defer func() {
		if s.qemu != nil {
			return
		}
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.PostCopy = nil }); err != nil {
			s.guest.Log.Warn("cannot record that the post-copy migration was aborted", "error", err)
		}
	}()
	m, err := s.startIncomingQEMU(ctx)
	if err != nil {
		a.ready <- err
		return
	}
	a.mu.Lock()
	a.machine = m
	a.mu.Unlock()
	s.qemu = &standbyQEMU{Machine: m, startedAt: time.Now(), incoming: a}
	a.ready <- nil
	select {
	case <-ctx.Done(): // this node may now own the guest, so leave the QEMU running to resume it
	case <-a.requestDone:
		if s.guest.IsOwner() {
			<-ctx.Done() // this node now owns the guest, so ctx is about to be canceled
			return
		}
		s.Stop("the post-copy migration was aborted")
	case <-m.Done():
		s.Stop("the incoming QEMU exited")
	}
}

func (s *Standby) startIncomingQEMU(ctx context.Context) (*state.Machine, error) {
	prepared := s.guest.State().LocalState().Prepared
	options := vm.StartOptions{Incoming: true, Postcopy: true, UseReplicaDisks: true, NICsDisconnected: true}
	request := s.host.Runner.NewStartRequest(s.guest, prepared+1, guard.NoLeaseDeadline, options)
	machine, err := vm.Start(ctx, s.host.Runner.Platform, request)
	if err != nil {
		return nil, err
	}
	m := &state.Machine{Machine: machine, Epoch: prepared}
	if err := m.PreparePostcopy(ctx); err != nil {
		m.KillNow()
		<-m.Done()
		m.Close()
		s.host.Runner.CleanUpAfterExit(s.guest)
		return nil, err
	}
	return m, nil
}

// standbyResumeTimeout limits resuming a guest in its standby, which normally takes milliseconds.
const standbyResumeTimeout = 3 * time.Second

// errNoStandby means that no standby was running. It is not reported as a standby failure.
var errNoStandby = errors.New("there was no standby")

// attractTraffic starts to redirect the network to the standby, if there is one, so that the durable writes of a
// failover do not delay that. The standby must not be used until the returned function has been called.
func (s *Standby) attractTraffic() (wait func()) {
	var done sync.WaitGroup
	if w := s.qemu; w != nil {
		done.Go(func() { run.AttractTraffic(s.guest, w.Machine) })
	}
	return done.Wait
}

// resume resumes the guest in its standby QEMU. After an error the standby is gone, but a
// new QEMU can still use the checkpoint, unless the standby got as far as committing it.
func (s *Standby) resume(ctx context.Context, epoch uint64, saved run.SavedState) (*state.Machine, error) {
	w := s.qemu
	if w == nil {
		return nil, fmt.Errorf("%w: %s", errNoStandby, s.guest.State().StandbyStatus())
	}
	ctx, cancel := context.WithTimeout(ctx, standbyResumeTimeout)
	defer cancel()
	var err error
	if end, ended := w.Exited(); ended {
		err = fmt.Errorf("it stopped: %s", end)
	} else if why := w.unfitReason(s.guest, saved.RAM); why != "" {
		err = errors.New(why)
	} else if w.generation.id != s.guest.State().Record().GenerationID() {
		err = errors.New("it has another VM generation ID")
	} else if err = vm.WriteCloudInitSeed(s.guest.Spec(), s.guest.Layout); err == nil { // the cloud-init seed may have changed since the standby started
		err = s.host.Runner.Resume(ctx, s.guest, w.Machine, epoch, saved)
	}
	if err != nil {
		s.Stop(err.Error())
		return nil, fmt.Errorf("resume it in its standby: %w", err)
	}
	s.markPromoted()
	return w.Machine, nil
}
