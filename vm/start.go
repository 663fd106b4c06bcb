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

// comeUp bounds how long QEMU may take until its monitor answers.
const comeUp = 30 * time.Second

// Request is one start of a guest.
type Request struct {
	Spec    Spec // complete and valid
	Layout  Layout
	Host    Host
	Options Options
	// UsedDisks are the disk files of all other guests of this host (Files).
	UsedDisks []string
	// Epoch and DeadlineNS (CLOCK_BOOTTIME ns) are the lease it starts under.
	Epoch      uint64
	DeadlineNS int64
	// Renewed, if set, returns that lease's present deadline, or 0. The preparations for a start may outlast the first one.
	Renewed func() int64
	Limits  guard.Limits
	// Guarded, if set, is called as soon as there is a guard, which has a lease to
	// keep: QEMU may take longer to come up than that lasts.
	Guarded func(Guard)
	// Tracked, if set, has QEMU record every write to the disks in a dirty bitmap. It is called
	// before the guest can write, unless QEMU waits for a state.
	Tracked func() error
}

// Start runs a guest that Create made, or with Options.Incoming a QEMU that
// waits for its state. It returns when QEMU's monitor answers. On failure
// nothing is left of the attempt; the error is an errLaunch with QEMU's own
// message if QEMU refused, ErrRunning if the guest runs already.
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
		if r.Options.Ahead { // its QEMU tells the network of the guest before that is here
			link = network.Down
		}
		if err := setLinks(p.Network, r.Spec, link); err != nil {
			return nil, err
		}
	}
	// For synchronous tracking QEMU briefly holds /dev/userfaultfd, and no guest code runs until then.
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
			return err // whoever keeps its lease still needs it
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
	if errors.Is(err, context.DeadlineExceeded) { // this QEMU is ended here: nobody has to see to it
		err = fmt.Errorf("its monitor did not answer in time: %w", context.DeadlineExceeded)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errLaunch, err)
	}
	return m, nil
}

// Adopt takes over a machine that was found, after a restart of the agent. The
// caller keeps the guard's lease; a frozen guest does not answer. The error is an
// ErrStopped that says how, if the guest has ended.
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
	if !r.Options.Incoming { // a state is not kept waiting for lists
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

// guardEnds is how long a guard may be there after its QEMU: it writes down
// how that ended.
const guardEnds = time.Second

// running asks the kernel whether a guard holds the guest's socket. A guard
// that is stopped or busy holds it too.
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

// prepareRuntime makes the directory of sockets and removes what a start
// before left, so that nothing old is taken for an answer of the new QEMU.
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

// Rejoin puts cards of a guest that has a QEMU here on their bridges again, if these
// have lost them, and says on which. The error says which card is on none.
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

// Connect lets the cards of a machine that was started Offline hear the network.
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

// dialUntilUp waits for the monitor's socket, or for QEMU to give up.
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

// endedError: QEMU is gone.
type endedError struct{ exit Exit }

func (e *endedError) Error() string { return e.exit.String() }

// launchError gives QEMU's message where the guard knows it.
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

// endNow kills QEMU and waits, so that its files can be removed.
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

// killBy has the guard kill QEMU; if it does not, QEMU is killed without it.
func killBy(ctx context.Context, warden Guard) error {
	patience, cancel := context.WithTimeout(ctx, guardAnswer)
	defer cancel()
	err := warden.Kill(patience)
	if err != nil {
		return warden.KillNow()
	}
	return nil
}
