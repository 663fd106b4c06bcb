package run

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// Runner starts the machines of this host.
type Runner struct {
	Host     vm.Host
	Platform vm.Platform
	Core     state.Teller
	Journal  *events.Journal
	Log      *slog.Logger
	// Cover has the host's watchdog look after a guard until the returned function is
	// called.
	Cover func(guard.Launch) (uncover func())
	// UsedDisks lists the disk files of all guests here but one.
	UsedDisks func(but string) []string
}

// ErrUnleased is no fault of the guest's.
var ErrUnleased = errors.New("there is no lease: neither the peer nor the witness has confirmed that this node may run the guest")

// guestScore is what the kernel adds to a guest's part of the host's memory, in
// thousandths of that, when it looks for a process to end for lack of it. Whatever is
// not ours goes first. The agent has a score of -800 from its unit: it goes before a
// guest of its own size, for it comes back within a lease, and no guest notices.
const guestScore = -850

// Start runs the guest from its disks, under its present lease.
func (r *Runner) Start(ctx context.Context, g *state.Guest, epoch uint64, options vm.Options) (*state.Machine, error) {
	s := g.Now()
	if !s.Leased() {
		return nil, ErrUnleased
	}
	m := &state.Machine{Epoch: epoch}
	gated := silent(g) && !options.Paused
	options.Paused = options.Paused || gated
	request := r.Request(g, epoch, s.Deadline, options)
	request.Guarded = func(guard vm.Guard) { m.Release = r.KeepLease(g, guard, epoch) }
	request.Renewed = func() int64 {
		if now := g.Now(); now.Epoch == epoch && now.Leased() {
			return now.Deadline
		}
		return 0
	}
	g.Ledger().Verify()
	var err error
	if m.Machine, err = vm.Start(ctx, r.Platform, request); err != nil {
		if m.Release != nil {
			m.Release()
		}
		return nil, err
	}
	if gated {
		if err = Silence(ctx, g, m); err == nil {
			err = m.Continue(ctx)
		}
	}
	if err != nil {
		m.KillNow()
		<-m.Done()
		m.Close()
		return nil, err
	}
	return m, nil
}

// Request describes a start. deadline is that of the lease, CLOCK_BOOTTIME.
func (r *Runner) Request(g *state.Guest, epoch uint64, deadline int64, options vm.Options) vm.Request {
	return vm.Request{
		Spec: g.Spec(), Layout: g.Placed(), Host: r.Host, Options: options,
		UsedDisks: r.UsedDisks(g.ID), Epoch: epoch, DeadlineNS: deadline,
		Limits: guard.Limits{OOMScoreAdj: new(guestScore)}, Tracked: g.Ledger().BeginRun,
	}
}

// ExportSocket is where QEMU serves the disks for a comparison.
func ExportSocket(l vm.Layout) string { return filepath.Join(l.Runtime, "nbd.sock") }

// MirrorSocket is where the agent takes what QEMU writes to the disks.
func MirrorSocket(l vm.Layout) string { return filepath.Join(l.Runtime, "mirror.sock") }

// IntentSocket is where the agent serves the activity log.
func IntentSocket(l vm.Layout) string { return filepath.Join(l.Runtime, "intent.sock") }

// MapFile says which chunks of the disks may differ from the replica. It is of no
// use after a boot, or to another QEMU.
func MapFile(l vm.Layout) string { return filepath.Join(l.Runtime, "dirty.map") }

// Sweep removes what an ended guest left outside its own directory: what is QEMU's,
// and what a killed agent had made for it.
func (r *Runner) Sweep(g *state.Guest) {
	r.Forget(g)
	vm.Sweep()
	if err := vm.Clean(r.Platform, g.Spec(), g.Layout, false); err != nil {
		g.Log.Warn("cannot remove all files of the stopped guest", "error", err)
	}
}

// Forget removes what no other QEMU of the guest may find. The next start sees to the rest.
func (r *Runner) Forget(g *state.Guest) {
	var err error
	for _, path := range []string{ExportSocket(g.Layout), MirrorSocket(g.Layout), IntentSocket(g.Layout), MapFile(g.Layout)} {
		if failed := os.Remove(path); !errors.Is(failed, os.ErrNotExist) {
			err = errors.Join(err, failed)
		}
	}
	if err != nil {
		g.Log.Warn("cannot remove all files of the stopped guest", "error", err)
	}
}
