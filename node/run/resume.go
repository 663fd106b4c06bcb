package run

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// Saved is the state of a guest at one instant that a QEMU is to go on from.
type Saved struct {
	Devices     []byte
	RAM         string // path of its memory
	Connections []byte // that were open; see state.Machine
	// Captured returns when the guest's clock was last right, by this host's clock. It is called after Fill.
	Captured func() time.Time
	// Fill, if not nil, writes the memory, whose file is there, and gives the devices' state, while
	// QEMU comes up.
	Fill func(context.Context) (devices []byte, err error)
	Runs func() bool // says whether it is to run then
	// Final is called last before the guest goes on, which uses the state up.
	Final func(context.Context) error
}

// StartFrom resumes the guest in a new QEMU. options are those of its disks.
func (r *Runner) StartFrom(ctx context.Context, g *state.Guest, epoch uint64, saved Saved, options vm.Options) (*state.Machine, error) {
	if now := g.Now(); !now.Leased() {
		return nil, ErrUnleased
	}
	options.Incoming = true
	// Until it is claimed it waits for its state and executes nothing.
	request := r.Request(g, epoch-1, guard.Forever, options)
	request.Layout.RAMFile = saved.RAM
	m := &state.Machine{Epoch: epoch}
	filled := saved.fill(ctx)
	var err error
	if m.Machine, err = vm.Start(ctx, r.Platform, request); err != nil {
		_ = filled(true)
		return nil, err
	}
	if err = filled(false); err == nil {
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

// fill begins with Fill. end waits for it, and gives it up before if that is wanted.
func (s *Saved) fill(ctx context.Context) (end func(giveUp bool) error) {
	if s.Fill == nil {
		return func(bool) error { return nil }
	}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() {
		var err error
		s.Devices, err = s.Fill(ctx)
		done <- err
	}()
	return func(giveUp bool) error {
		defer cancel()
		if giveUp {
			cancel()
		}
		return <-done
	}
}

// Resume loads a state into a QEMU that waits for it, puts it under the lease, and lets
// it run if it is to.
func (r *Runner) Resume(ctx context.Context, g *state.Guest, m *state.Machine, epoch uint64, saved Saved) error {
	// A bridge takes a moment to forward from a port that comes up: it must not cost the
	// guest's first packets. Nothing answers on it until the guest continues.
	if err := m.Connect(); err != nil {
		return err
	}
	if err := m.LoadDevices(ctx, saved.Devices, saved.RAM); err != nil {
		return err
	}
	if err := Silence(ctx, g, m); err != nil {
		return err
	}
	now := g.Now()
	if !now.Leased() {
		return errors.New("the lease ended while the guest was being resumed")
	}
	if saved.Captured != nil {
		m.Captured = saved.Captured()
	}
	m.Epoch, m.Open = epoch, append([]byte{}, saved.Connections...)
	if err := m.Guard().Claim(ctx, epoch, now.Deadline); err != nil {
		return fmt.Errorf("put the guest under its lease: %w", err)
	}
	m.Release = r.KeepLease(g, m.Guard(), epoch)
	if err := saved.Final(ctx); err != nil {
		return err
	}
	if err := g.Ledger().BeginRun(); err != nil {
		return err
	}
	if saved.Runs() {
		if err := m.Continue(ctx); err != nil {
			return fmt.Errorf("continue the guest: %w", err)
		}
	}
	if err := m.Announce(ctx); err != nil {
		g.Log.Info("cannot tell the network where the guest runs now", "error", err)
	}
	return nil
}

// silent says that nothing of the guest's is to leave until it is protected.
func silent(g *state.Guest) bool {
	p := g.Spec().Protection
	return p.Level == vm.ProtectFT && p.Degraded == vm.DegradedHold
}

// Silence puts a gate before the cards of such a guest, which must not run without. The error
// is a vm.ErrLacks: it says nothing against the guest's state, which is kept.
func Silence(ctx context.Context, g *state.Guest, m *state.Machine) (err error) {
	if !silent(g) {
		return nil
	}
	if m.Gate, err = vm.Hold(ctx, m.Machine); err != nil {
		return fmt.Errorf("%w: %w", vm.ErrLacks, err)
	}
	return nil
}
