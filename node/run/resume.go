package run

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// SavedState is a point-in-time capture of a guest from which a QEMU process can resume.
type SavedState struct {
	Devices     []byte
	RAM         string // path of the memory file
	Connections []byte // TCP connections that were open; see state.Machine
	Output      []byte // frames that the guest has sent, but its former host may not have; see vm.OutputBuffer.FramesToReplay
	// CapturedAt returns when the guest's clock was last correct, by this host's clock. It is
	// called after LoadRAM.
	CapturedAt func() time.Time
	// CheckpointTime is when a replica's checkpoint was taken, by this host's clock.
	CheckpointTime time.Time
	// LoadRAM, if not nil, writes the guest's memory to the existing RAM file and returns the device
	// state. It runs concurrently with QEMU's startup.
	LoadRAM   func(context.Context) (devices []byte, err error)
	ShouldRun func() bool // reports whether to continue the guest after loading
	// Commit is called just before the guest continues. From then on, the saved state cannot be
	// used for another resume.
	Commit func(context.Context) error
}

// StartFromSavedState resumes the guest from saved in a new QEMU process. options describes the
// guest's disks.
func (r *Runner) StartFromSavedState(ctx context.Context, g *state.Guest, epoch uint64, saved SavedState, options vm.StartOptions) (*state.Machine, error) {
	if st := g.State(); !st.HasLease() {
		return nil, ErrNoLease
	}
	options.Incoming = true
	// An unlimited lease deadline is safe here: until Resume puts the process under the real lease,
	// QEMU only waits for its state and executes no guest code.
	request := r.NewStartRequest(g, epoch-1, guard.NoLeaseDeadline, options)
	request.Layout.RAMFile = saved.RAM
	m := &state.Machine{Epoch: epoch}
	waitFill := saved.startFill(ctx)
	var err error
	if m.Machine, err = vm.Start(ctx, r.Platform, request); err != nil {
		_ = waitFill(true)
		return nil, err
	}
	if err = waitFill(false); err == nil {
		err = r.Resume(ctx, g, m, epoch, saved)
	}
	if err != nil {
		m.KillNow()
		<-m.Done()
		m.Close()
		return nil, err
	}
	return m, nil
}

// startFill runs LoadRAM in the background. The returned function waits for LoadRAM, and cancels it first
// if abort is true.
func (s *SavedState) startFill(ctx context.Context) (wait func(abort bool) error) {
	if s.LoadRAM == nil {
		return func(bool) error { return nil }
	}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() {
		var err error
		s.Devices, err = s.LoadRAM(ctx)
		done <- err
	}()
	return func(abort bool) error {
		defer cancel()
		if abort {
			cancel()
		}
		return <-done
	}
}

// Resume loads saved into a QEMU process that is waiting for incoming state, puts the process under
// the lease, and continues the guest if it should run.
func (r *Runner) Resume(ctx context.Context, g *state.Guest, m *state.Machine, epoch uint64, saved SavedState) error {
	// Attach the NICs first, because a bridge takes a moment to start forwarding on a new port, and
	// the guest's first packets must not be lost. The NICs send nothing until the guest continues.
	if err := m.ConnectNICs(g.Spec(), saved.Connections); err != nil {
		return err
	}
	if err := m.LoadDeviceState(ctx, saved.Devices, saved.RAM); err != nil {
		return err
	}
	if err := BlockNetworkOutputIfRequired(ctx, g, m); err != nil {
		return err
	}
	st := g.State()
	if !st.HasLease() {
		return errors.New("the lease ended while the guest was being resumed")
	}
	if saved.CapturedAt != nil {
		m.ResumedStateCapturedAt = saved.CapturedAt()
	}
	m.ResumedCheckpointTime = saved.CheckpointTime
	m.Epoch, m.ResumedConnections = epoch, append([]byte{}, saved.Connections...)
	if err := m.Guard().ActivateStandbyWithLease(ctx, epoch, st.LeaseDeadline()); err != nil {
		return fmt.Errorf("put the guest under its lease: %w", err)
	}
	m.StopLeaseForwarding = r.ForwardLeaseToGuard(g, m.Guard(), epoch)
	if err := saved.Commit(ctx); err != nil {
		return err
	}
	if err := g.Ledger().RecordQEMUStart(); err != nil {
		return err
	}
	if err := replayOutput(m, saved.Output); err != nil {
		g.Log.Warn("cannot send the replies that were buffered at the checkpoint; the guest will retransmit them", "error", err)
	}
	if saved.ShouldRun() {
		if err := m.ResumeCPUs(ctx); err != nil {
			return fmt.Errorf("continue the guest: %w", err)
		}
	}
	if err := m.AnnounceSelf(ctx); err != nil {
		g.Log.Info("cannot announce the guest's new location to the network", "error", err)
	}
	return nil
}

// replayOutput sends the frames that were buffered at a checkpoint, unless the guest may send nothing yet.
func replayOutput(m *state.Machine, frames []byte) error {
	if m.StartupOutputBuffer != nil {
		return m.StartupOutputBuffer.HoldReplay(frames)
	}
	return m.ReplayOutput(frames)
}

// AttractTraffic redirects the network to the standby of a fault-tolerant guest that this node is about
// to resume. A client retransmits for the first time after about 0.2 s, and if that segment still goes to
// the former owner, nothing can make the client repeat it before another 0.2 s have passed.
func AttractTraffic(g *state.Guest, standby *state.Machine) {
	if g.Spec().Protection.Level != specs.ProtectFT || mustBlockOutput(g) || standby.ResumedCapture != nil {
		return
	}
	standby.ResumedCapture = &network.EarlyCapture{}
	if err := standby.AttractTraffic(g.Spec(), standby.ResumedCapture); err != nil {
		g.Log.Info("cannot announce the guest's new location ahead of its resume", "error", err)
	}
}

// mustBlockOutput reports whether the guest may send no network output until it is protected.
func mustBlockOutput(g *state.Guest) bool {
	p := g.Spec().Protection
	return p.Level == specs.ProtectFT && p.Degraded == specs.DegradedBlockOutput
}

// BlockNetworkOutputIfRequired holds back the network output of a guest that may send nothing while
// unprotected (level ft with degraded=hold). If it fails, the guest must not run. The error wraps
// vm.ErrMissingPrerequisite, so that the caller blames the host and keeps the guest's saved state.
func BlockNetworkOutputIfRequired(ctx context.Context, g *state.Guest, m *state.Machine) (err error) {
	if !mustBlockOutput(g) {
		return nil
	}
	if m.StartupOutputBuffer, err = vm.StartOutputBuffering(ctx, m.Machine); err != nil {
		return fmt.Errorf("%w: %w", vm.ErrMissingPrerequisite, err)
	}
	return nil
}
