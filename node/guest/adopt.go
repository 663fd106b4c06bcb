package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// guardTimeout is how long a newly started agent waits for a guard to answer. It is well below the
// lease time that the guest may have left.
const answerBound = time.Second

// adopt attaches to the QEMU process that a previous agent left running. It returns a nil machine
// if there is no process, or if the process has exited or had to be killed.
func (g *Guest) adopt(ctx context.Context) (*state.Machine, error) {
	client, err := g.attachGuard(ctx)
	if errors.Is(err, guard.ErrNoGuard) {
		return nil, nil
	}
	if errors.Is(err, guard.ErrGone) {
		sweep(g)
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("adopt the guest's process: %w", err)
	}
	bound, cancel := context.WithTimeout(ctx, answerBound)
	defer cancel()
	status, err := client.Status(bound)
	now := g.Now()
	if err == nil && status.Standby {
		err = errors.New("it is a standby from an earlier agent and never ran the guest")
	} else if err == nil && status.Epoch != now.Epoch {
		err = fmt.Errorf("it runs at epoch %d, but the guest is at epoch %d", status.Epoch, now.Epoch)
	}
	if err == nil && now.Restoring() != nil {
		err = fmt.Errorf("the guest was being restored from snapshot %s", now.Restoring().Name)
	}
	if err != nil {
		return nil, g.endFound(client, err)
	}
	if now.Place.Resuming != "" && now.Place.Epoch == status.Epoch {
		return g.adoptHalfway(ctx, client, status, now.Place.Resuming)
	}
	m, err := g.adoptRunning(ctx, client, status)
	if err != nil {
		_ = client.Close()
		return nil, err
	}
	return m, nil
}

// adoptInterruptedResume handles a QEMU process in which a previous agent was resuming the guest
// when that agent exited. If the replica was not activated yet, the disks do not match the loaded
// memory, so the process must never run: it is killed and the failover starts over. If the replica
// was activated, the process is the guest. It can then be paused only because the previous agent
// did not get to continue it.
func (g *Guest) adoptHalfway(ctx context.Context, client *guard.Client, status guard.Status, was string) (*state.Machine, error) {
	halfway, err := g.Standby.Halfway(ctx)
	if err != nil {
		_ = client.Close()
		return nil, fmt.Errorf("adopt the guest's process: %w", err)
	}
	if halfway {
		return nil, g.endFound(client, errors.New("its takeover did not finish, and the guest never ran here"))
	}
	m, err := g.adoptRunning(ctx, client, status)
	if err != nil {
		_ = client.Close()
		return nil, err
	}
	if err := goOn(ctx, m, was); err != nil {
		g.Protect.End()
		m.Close()
		return nil, fmt.Errorf("finish the interrupted takeover of the guest: %w", err)
	}
	g.Standby.Resumed()
	m.Open = []byte{} // the list was lost with the previous agent
	return m, nil
}

// restoreRunState continues a paused guest if savedState is "running".
func goOn(ctx context.Context, m *state.Machine, was string) error {
	now, err := m.Doing(ctx)
	if running := string(vm.StateRunning); err != nil || now == running || was != running {
		return err
	}
	return m.Continue(ctx)
}

// adoptRunning serves the disk mirrors before it sends any QMP command, because QEMU may hang until
// they are served. If the guest is frozen, adoptRunning first waits for a lease to thaw it.
func (g *Guest) adoptRunning(ctx context.Context, client *guard.Client, status guard.Status) (*state.Machine, error) {
	if status.Frozen {
		if err := g.thaw(ctx, client, status.Epoch); err != nil {
			return nil, err
		}
	}
	m := &state.Machine{
		Machine: vm.Found(g.host.Runner.Platform, g.Spec(), g.Layout, client),
		Epoch:   status.Epoch, Adopted: true, Release: g.host.Runner.KeepLease(g.Guest, client, status.Epoch),
	}
	fed, err := g.feedOn(ctx, m)
	if err == nil {
		err = g.Protect.Listen(m)
	}
	if err == nil {
		err = m.Adopt(ctx)
	}
	if err == nil && fed {
		err = hasMemory(ctx, m)
	}
	if err != nil {
		g.Protect.End()
		if m.Memory != nil {
			m.Memory.Close()
		}
		m.Release()
		return nil, err
	}
	if err := g.foundRunning(ctx, m); err != nil {
		g.Log.Warn("cannot find out whether the guest is paused as the user asked", "error", err)
	}
	if err := g.foundGiving(ctx, m); err != nil {
		g.Log.Warn("cannot find out whether the guest stands still for a handover that was not made", "error", err)
	}
	if err := m.DropStaleFiles(ctx); err != nil {
		g.Log.Warn("QEMU still uses files of an earlier agent", "error", err)
	}
	g.host.Journal.Record(events.Info, "guest-adopted", g.Name(), fmt.Sprintf("%s kept running; this agent manages it now", g.Name()))
	return m, nil
}

// abortInterruptedSwitchover continues a guest that a previous agent paused for a switchover that
// did not happen. The guard does not continue a guest that was paused for that purpose.
func (g *Guest) foundGiving(ctx context.Context, m *state.Machine) error {
	now := g.Now()
	if now.Place.Giving == 0 {
		return nil
	}
	if paused := now.Record.Paused; now.Place.Giving == m.Epoch && (paused == nil || !*paused) {
		if err := goOn(ctx, m, string(vm.StateRunning)); err != nil {
			return err
		}
	}
	return g.setGiving(0)
}

// thaw waits for a lease for epoch and passes it to the guard. It returns errYielded if the epoch
// or the owner changes first.
func (g *Guest) thaw(ctx context.Context, client *guard.Client, epoch uint64) error {
	for {
		now, changed := g.Watch()
		if now.Leased() {
			if err := client.Renew(ctx, epoch, now.Deadline); err == nil {
				return nil
			} else if errors.Is(err, guard.ErrGone) {
				return err
			}
		}
		if now.Epoch != epoch || !now.Mine() {
			return errYielded
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// attachGuard connects to the guard that a previous agent left. An unresponsive guard would not
// freeze its guest when the lease expires, and no other process supervises QEMU at this point. In
// that case attachGuard kills both and returns guard.ErrGone.
func (g *Guest) attachGuard(ctx context.Context) (*guard.Client, error) {
	bound, cancel := context.WithTimeout(ctx, answerBound)
	defer cancel()
	client, err := guard.Attach(bound, g.Layout.GuardConfig())
	if err == nil || ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
		return client, err
	}
	g.host.Journal.Record(events.Alarm, "guard-stuck", g.Name(), fmt.Sprintf("the guard of %s does not answer, so it cannot enforce the lease: killing the guard and the guest", g.Name()))
	bound, cancel = context.WithTimeout(ctx, answerBound)
	defer cancel()
	if err := guard.EndStuck(bound, g.Layout.GuardConfig()); err != nil {
		return nil, err
	}
	return nil, guard.ErrGone
}

// killUnadoptable kills a process that a previous agent left and that must not keep running.
func (g *Guest) endFound(client *guard.Client, why error) error {
	g.host.Journal.Record(events.Warning, "process-ended", g.Name(), fmt.Sprintf("killed a process of the guest that an earlier agent left: %v", why))
	if err := client.KillNow(); err != nil {
		return err
	}
	<-client.Done()
	return client.Close()
}
