package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/uffd"
)

// monitorStartTimeout is how long a new QEMU may take to answer on its monitor.
const comeUp = 30 * time.Second

// StartRequest holds the parameters of Start.
type Request struct {
	Spec    Spec // must be complete and valid
	Layout  Layout
	Host    Host
	Options Options
	// UsedDisks lists the disk files of all other guests on this host; see DiskPaths.
	UsedDisks []string
	// Epoch and DeadlineNS (CLOCK_BOOTTIME, in nanoseconds) describe the lease under which the
	// guest starts.
	Epoch      uint64
	DeadlineNS int64
	// CurrentDeadline, if set, returns the current deadline of that lease, or 0. Preparing a start
	// may take longer than DeadlineNS allows.
	Renewed func() int64
	Limits  guard.Limits
	// OnGuardStarted, if set, is called as soon as the guard is running, so that the caller can
	// renew the lease. QEMU may take longer to start than the lease lasts.
	Guarded func(Guard)
	// OnWritesTracked, if set, makes QEMU record all disk writes in dirty bitmaps. It is called
	// before the guest can write, except with Options.Incoming.
	Tracked func() error
}

// Start boots a guest made by Create or, with Options.Incoming, starts a QEMU that waits for a
// device state. It returns once the monitor answers. A failed start leaves nothing behind. The
// error wraps ErrRunning if the guest is already running, and includes QEMU's message if QEMU
// refused to start.
func Start(ctx context.Context, p Platform, r Request) (_ *Machine, err error) {
	var undo undoList
	defer func() {
		if err != nil && KVMRefuses(err.Error()) {
			err = fmt.Errorf("%w: %w", ErrLacks, err)
		}
		if err != nil {
			err = fmt.Errorf("start guest %q: %w", r.Spec.Name, errors.Join(err, undo.run()))
		}
	}()
	if err := checkStart(r); err != nil {
		return nil, err
	}
	if err := p.Lacks(r.Spec); err != nil {
		return nil, err
	}
	if err := prepareRuntime(r.Layout); err != nil {
		return nil, err
	}
	undo.add(func() error { return clearRuntime(r.Layout) })
	if err := errors.Join(WriteSeed(r.Spec, r.Layout), prepareTPM(ctx, r)); err != nil {
		return nil, err
	}
	r.Options.CDs = CDs(r.Spec, r.Layout)
	if r.Options.NoVhost = yes(r.Spec.Vhost) && !r.Host.Offers.HasVhost(); r.Options.NoVhost {
		p.Log.Warn("the guest's NICs run without vhost-net; load the module vhost_net", "vm", r.Spec.Name)
	}
	if r.Options.Incoming && !r.Options.Ahead {
		if err := checkRAM(r.Layout.RAM(), r.Spec.MemoryFile()); err != nil {
			return nil, err
		}
	} else {
		if err := makeRAM(r.Layout.RAM(), r.Spec.MemoryFile()); err != nil {
			return nil, err
		}
		undo.add(func() error { return removeFile(r.Layout.RAM()) })
	}
	if err := attachNICs(p.Network, r.Spec, r.Options.SameTaps, &undo); err != nil {
		return nil, err
	}
	if r.Options.Offline {
		link := network.Ready
		if r.Options.Ahead { // QEMU announces the guest before the switchover
			link = network.Down
		}
		if err := setLinks(p.Network, r.Spec, link); err != nil {
			return nil, err
		}
	}
	// The guest starts paused if tracking must be set up first. In particular, no guest code may
	// run while QEMU holds /dev/userfaultfd for synchronous tracking.
	tracking := p.trackingMode()
	tracked := r.Tracked != nil && len(r.Spec.Disks) > 0
	held := (tracking == uffd.Sync || tracked) && !r.Options.Paused && !r.Options.Incoming
	r.Options.Paused = r.Options.Paused || held
	launch := launchOf(r)
	if launch.Jail, err = jailOf(p, r); err != nil {
		return nil, err
	}
	if r.Renewed != nil {
		launch.DeadlineNS = cmp.Or(r.Renewed(), launch.DeadlineNS)
	}
	warden, err := p.Launch(ctx, launch)
	if err != nil {
		return nil, launchError(err)
	}
	if r.Guarded != nil {
		r.Guarded(warden)
	}
	undo.add(func() error {
		if err := endNow(warden); err != nil {
			return err // leave the connection open for lease renewals
		}
		return warden.Close()
	})
	monitor, err := dialUntilUp(ctx, p, warden, r.Layout.AgentQMP())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errLaunch, err)
	}
	m := Found(p, r.Spec, r.Layout, warden)
	if err = m.prepareTracking(ctx, monitor, tracking); err == nil && tracked {
		if _, err = m.tracking(monitor, "", "").Rotate(ctx); err == nil && !r.Options.Incoming {
			err = r.Tracked()
		}
	}
	if err == nil && held {
		err = monitor.Execute(ctx, "cont", nil, nil)
	}
	if err != nil {
		err = errors.Join(err, monitor.Close())
	} else {
		err = m.join(ctx, monitor)
	}
	if errors.Is(err, context.DeadlineExceeded) { // drop the advice to kill QEMU, which undo does
		err = fmt.Errorf("its monitor did not answer in time: %w", context.DeadlineExceeded)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errLaunch, err)
	}
	return m, nil
}

// Adopt connects a Machine from NewMachine to its QEMU after an agent restart. The caller must keep
// renewing the lease, because a frozen QEMU does not answer. If QEMU has exited, the error wraps
// ErrStopped and describes the exit.
func (m *Machine) Adopt(ctx context.Context) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("adopt guest %q: %w", m.Spec().Name, err)
		}
		var ended *endedError
		if errors.As(err, &ended) {
			err = fmt.Errorf("%w: %w", ErrStopped, err)
		}
	}()
	monitor, err := dialUntilUp(ctx, m.platform, m.guard, m.layout.AgentQMP())
	if err != nil {
		return err
	}
	return m.join(ctx, monitor)
}

func checkStart(r Request) error {
	if err := r.Layout.Check(); err != nil {
		return err
	}
	if running(r.Layout) {
		return ErrRunning
	}
	if info, err := os.Stat(r.Layout.State); err != nil || !info.IsDir() {
		return fmt.Errorf("%w: it has no directory %s", ErrNotFound, r.Layout.State)
	}
	if !r.Options.Incoming { // do not delay a failover or migration by probing QEMU
		var lacking findings
		r.Spec.checkOffer(&lacking, r.Host.offer(), "on this host")
		if len(lacking) > 0 {
			return fmt.Errorf("%w: %s", errLaunch, strings.Join(lacking, "; "))
		}
	}
	for _, path := range Files(r.Spec, r.Layout, r.Options.Replica) {
		if _, err := os.Stat(path); err != nil {
			return diskError(r, path, err)
		}
	}
	return checkConflicts(r.Spec, r.Layout, r.Options, r.UsedDisks)
}

// guardExitTimeout is how long a guard may outlive its QEMU while it writes the exit record.
const guardEnds = time.Second

// isGuardRunning reports whether a guard is listening on the guest's socket, after giving an
// exiting guard guardExitTimeout to finish. The kernel accepts the connection even if the guard is
// stopped or busy.
func running(l Layout) bool {
	for deadline := time.Now().Add(guardEnds); ; time.Sleep(10 * time.Millisecond) {
		conn, err := net.Dial("unixpacket", l.Guard())
		if err != nil {
			return false
		}
		conn.Close()
		if time.Now().After(deadline) {
			return true
		}
	}
}

// prepareRuntime creates the runtime directory and removes the sockets and the exit record of the
// previous run, so that they are not mistaken for the new QEMU's.
func prepareRuntime(l Layout) error {
	if err := os.MkdirAll(l.Runtime, 0o700); err != nil {
		return err
	}
	if err := clearRuntime(l); err != nil {
		return err
	}
	return removeFile(l.Exit())
}

func clearRuntime(l Layout) error {
	return errors.Join(removeFile(l.AgentQMP()), removeFile(l.GuardQMP()), removeFile(l.Serial()),
		removeFile(l.GuestAgent()), removeFile(l.VNC()), removeFile(l.Seed()), removeFile(l.TPMSocket()), removeFile(l.GuardConfig()), removeFile(l.Distrusted()), removeFile(l.Sentinel()))
}

func attachNICs(n Network, s Spec, same bool, undo *undoList) error {
	for i, nic := range s.NICs {
		switch tap := s.TapName(i); nic.Type {
		case NICBridge:
			if !same || n.CheckTap(tap) != nil {
				if err := n.Attach(tap, nic.Bridge, nic.MAC, s.NICQueues(i)); err != nil {
					return fmt.Errorf("nic %d: %w", i, err)
				}
			}
			undo.add(func() error { return n.Remove(tap) })
		case NICTap:
			if err := n.CheckTap(tap); err != nil {
				return fmt.Errorf("nic %d: %w", i, err)
			}
		default:
			continue
		}
		if err := n.Restrict(s.TapName(i), guard.User(s.UUID), nic.Rules()); err != nil {
			return fmt.Errorf("nic %d: %w", i, err)
		}
	}
	return nil
}

// ReattachTaps adds the taps of a running guest back to bridges that have lost them, and returns
// those bridges. The error names the NICs that remain detached.
func (p Platform) Rejoin(s Spec) (bridges []string, err error) {
	for i, nic := range s.NICs {
		if nic.Type != NICBridge {
			continue
		}
		joined, failed := p.Network.Rejoin(s.TapName(i), nic.Bridge)
		if joined {
			bridges = append(bridges, nic.Bridge)
			failed = nic.Rules().Enter(s.TapName(i))
		}
		if failed != nil {
			err = errors.Join(err, fmt.Errorf("nic %d: %w", i, failed))
		}
	}
	return bridges, err
}

// ConnectNICs brings up the links of a machine that was started with Options.Disconnected.
func (m *Machine) Connect() error { return setLinks(m.platform.Network, m.Spec(), network.Up) }

func setLinks(n Network, s Spec, to network.Link) error {
	for i, nic := range s.NICs {
		if nic.Type == NICBridge {
			if err := n.SetLink(s.TapName(i), to); err != nil {
				return fmt.Errorf("nic %d: %w", i, err)
			}
		}
	}
	return nil
}

func launchOf(r Request) guard.Launch {
	l := r.Layout
	return guard.Launch{
		Guest:      guard.Guest{Name: r.Spec.Name, UUID: r.Spec.UUID},
		Argv:       Cmdline(r.Spec, l, r.Host, r.Options),
		ConfigPath: l.GuardConfig(),
		LogPath:    l.QEMULog(),
		Socket:     l.Guard(),
		QMPSocket:  l.GuardQMP(),
		ExitPath:   l.Exit(),
		Epoch:      r.Epoch,
		DeadlineNS: r.DeadlineNS,
		Standby:    r.Options.Incoming,
		Isolation:  guard.Isolation(r.Spec.Isolation),
		Limits:     r.Limits,
		Sentinel:   &guard.Sentinel{Socket: l.Sentinel(), File: l.ActivityLog()},
	}
}

// dialUntilUp retries connecting to the monitor until it succeeds, QEMU exits or
// monitorStartTimeout passes.
func dialUntilUp(ctx context.Context, p Platform, warden Guard, socket string) (Monitor, error) {
	ctx, cancel := context.WithTimeout(ctx, comeUp)
	defer cancel()
	retry := time.NewTicker(2 * time.Millisecond)
	defer retry.Stop()
	for {
		monitor, err := p.Dial(ctx, socket)
		if err == nil {
			return monitor, nil
		}
		select {
		case <-warden.Done():
			return nil, &endedError{Ending{}.ExitOf(warden)}
		case <-ctx.Done():
			return nil, fmt.Errorf("its monitor %s does not answer: %w", filepath.Base(socket), err)
		case <-retry.C:
		}
	}
}

// exitedError reports that QEMU has exited, and how.
type endedError struct{ exit Exit }

func (e *endedError) Error() string { return e.exit.String() }

// launchError wraps an error from Platform.Launch, using QEMU's message if the guard recorded one.
func launchError(err error) error {
	if errors.Is(err, guard.ErrRunning) {
		return fmt.Errorf("%w: %w", ErrRunning, err)
	}
	var gone *guard.GoneError
	if errors.As(err, &gone) && gone.Record != nil {
		return fmt.Errorf("%w: %s", errLaunch, Ending{}.Exit(gone.Record))
	}
	return fmt.Errorf("%w: %w", errLaunch, err)
}

// killAndWait kills QEMU and waits for it to exit, so that its files can be removed.
func endNow(warden Guard) error {
	ctx, cancel := context.WithTimeout(context.Background(), killWait)
	defer cancel()
	killErr := killBy(ctx, warden)
	select {
	case <-warden.Done():
		return nil
	case <-ctx.Done():
		return errors.Join(fmt.Errorf("QEMU does not end: %w", ctx.Err()), killErr)
	}
}

// killViaGuard asks the guard to kill QEMU, and kills QEMU directly if the guard fails to.
func killBy(ctx context.Context, warden Guard) error {
	patience, cancel := context.WithTimeout(ctx, guardAnswer)
	defer cancel()
	err := warden.Kill(patience)
	if err != nil {
		return warden.KillNow()
	}
	return nil
}
