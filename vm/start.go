package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"vmctl/store/mounts"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
	"vmctl/vm/uffd"
)

// monitorStartTimeout is how long a new QEMU may take to answer on its monitor.
const monitorStartTimeout = 30 * time.Second

// maxGuardLaunches limits the attempts of one start to launch a guard before its deadline.
const maxGuardLaunches = 3

// StartRequest holds the parameters of Start.
type StartRequest struct {
	Spec    specs.Spec // must be complete and valid
	Layout  Layout
	Host    Host
	Options StartOptions
	// OtherGuestsDisks lists the disk files of all other guests on this host; see DiskPaths.
	OtherGuestsDisks []string
	// Epoch and DeadlineNS (CLOCK_BOOTTIME, in nanoseconds) describe the lease under which the
	// guest starts.
	Epoch      uint64
	DeadlineNS int64
	// CurrentDeadline, if set, returns the lease's current deadline, or 0 to keep DeadlineNS. Start
	// calls it just before launching QEMU, because DeadlineNS may have passed during the
	// preparations.
	CurrentDeadline func() int64
	Priorities      guard.ProcessPriorities
	// OnGuardStarted, if set, is called as soon as the guard is running, so that the caller can
	// renew the lease. QEMU may take longer to start than the lease lasts.
	OnGuardStarted func(Guard)
	// OnWritesTracked, if set, makes Start add dirty bitmaps that record all disk writes. Start
	// calls it once the bitmaps exist and before the guest can write. With StartOptions.Incoming,
	// Start adds the bitmaps but does not call OnWritesTracked.
	OnWritesTracked func() error
}

// Start boots a guest made by CreateGuestFiles or, with StartOptions.Incoming, starts a QEMU that
// waits for a device state. It returns once the monitor answers. A failed start leaves nothing
// behind. The error wraps ErrRunning if the guest is already running, and includes QEMU's message
// if QEMU refused to start.
func Start(ctx context.Context, p Platform, request StartRequest) (_ *Machine, err error) {
	var undo undoList
	defer func() {
		if err != nil && isKVMInitFailure(err.Error()) {
			err = fmt.Errorf("%w: %w", ErrMissingPrerequisite, err)
		}
		if err != nil {
			err = fmt.Errorf("start guest %q: %w", request.Spec.Name, errors.Join(err, undo.run()))
		}
	}()
	if err := checkStart(request); err != nil {
		return nil, err
	}
	if err := p.CheckPrerequisites(request.Spec); err != nil {
		return nil, err
	}
	if err := prepareRuntime(request.Layout); err != nil {
		return nil, err
	}
	undo.add(func() error { return clearRuntime(request.Layout) })
	seedErr := WriteCloudInitSeed(request.Spec, request.Layout)
	kernelErr := writeKernelConfig(request.Spec, request.Layout)
	flashErr := prepareFlash(request)
	if err := errors.Join(seedErr, kernelErr, flashErr, prepareTPM(ctx, request), writeCephConfig(ctx, request.Spec, request.Layout)); err != nil {
		return nil, err
	}
	request.Options.NoSATATrim = !request.Host.offersSATATrim(request.Spec)
	request.Options.PPI = request.Host.forcesPPI(request.Spec)
	request.Options.SyncsFlash = request.Host.syncsFlash(request.Spec)
	request.Options.CDs = CDImagePaths(request.Spec, request.Layout)
	if request.Options.Cards, err = p.bindCards(ctx, request.Spec); err != nil {
		return nil, err
	}
	request.Options.NoVhost = request.Spec.Protection.Level == specs.ProtectFT // stopping and starting vhost-net would lengthen every pause
	if !request.Options.NoVhost && request.Spec.EnablesVhost() && !request.Host.Capabilities.HasVhost() {
		request.Options.NoVhost = true
		p.Log.Warn("the guest's NICs run without vhost-net; load the module vhost_net", "vm", request.Spec.Name)
	}
	if request.Options.Incoming && !request.Options.Postcopy {
		if err := checkRAMFile(request.Layout.RAMPath(), request.Spec.MemoryFileSize()); err != nil {
			return nil, err
		}
	} else {
		if err := createRAMFile(request.Layout.RAMPath(), request.Spec.MemoryFileSize()); err != nil {
			return nil, err
		}
		undo.add(func() error { return removeFile(request.Layout.RAMPath()) })
	}
	if err := attachNICs(p.Network, request.Spec, p.Reserved(), request.Options.ReuseTaps, &undo); err != nil {
		return nil, err
	}
	if request.Options.NICsDisconnected {
		link := network.LinkUpDroppingFrames
		if request.Options.Postcopy { // keep the link down, because QEMU announces the guest's MACs while the guest is still on the source host
			link = network.LinkDown
		}
		if err := setLinks(p.Network, request.Spec, link); err != nil {
			return nil, err
		}
	}
	// Start the guest paused if the tracking of dirty pages or disk writes, or the filter of its NAT, must be set up first. In
	// uffd.Sync mode, QEMU has /dev/userfaultfd open during that setup, and no guest code may run
	// meanwhile.
	tracking := p.trackingMode()
	tracked := request.OnWritesTracked != nil && len(request.Spec.LocalDisks()) > 0
	pausedForSetup := (tracking == uffd.Sync || tracked || request.Spec.WallsOffHost()) && !request.Options.Paused && !request.Options.Incoming
	request.Options.Paused = request.Options.Paused || pausedForSetup
	request.Layout.MarkBootInSerialLog()
	launch := launchConfig(request)
	if launch.Jail, err = jailFor(p, request); err != nil {
		return nil, err
	}
	guardConn, err := p.launchUnderLease(ctx, launch, request.CurrentDeadline)
	if err != nil {
		return nil, launchError(err)
	}
	if request.OnGuardStarted != nil {
		request.OnGuardStarted(guardConn)
	}
	undo.add(func() error {
		if err := killAndWait(guardConn); err != nil {
			return err // QEMU may still be running, so keep the guard connection open for lease renewals
		}
		return guardConn.Close()
	})
	if err := p.Network.TieToLease(ctx, guardConn, request.Spec); err != nil {
		p.Log.Warn(untiedWarning, "vm", request.Spec.Name, "error", err)
	}
	monitor, err := connectMonitor(ctx, p, guardConn, request.Spec, request.Layout)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errLaunch, err)
	}
	if err := p.limitNAT(guardConn, monitor, request.Spec); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: %w", ErrMissingPrerequisite, err), monitor.Close())
	}
	m := NewMachine(p, request.Spec, request.Layout, guardConn)
	if err = m.prepareTracking(ctx, monitor, tracking); err == nil && tracked {
		if _, err = m.writeTrackerOn(monitor, "", "").RotateBitmaps(ctx); err == nil && !request.Options.Incoming {
			err = request.OnWritesTracked()
		}
	}
	if err == nil && pausedForSetup {
		err = monitor.Execute(ctx, "cont", nil, nil)
	}
	if err != nil {
		err = errors.Join(err, monitor.Close())
	} else {
		err = m.attach(ctx, monitor)
	}
	if errors.Is(err, context.DeadlineExceeded) { // the original error tells the user to kill QEMU, which the failed start does by itself
		err = fmt.Errorf("its monitor did not answer in time: %w", context.DeadlineExceeded)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errLaunch, err)
	}

	m.ensureWriteThrough(ctx)
	return m, nil
}

// launchUnderLease launches a guard with the lease's current deadline. On an overloaded host, the guard may start after that
// deadline although the lease has been renewed. It has then not started QEMU, so another guard can try.
func (p Platform) launchUnderLease(ctx context.Context, launch guard.LaunchConfig, currentDeadline func() int64) (Guard, error) {
	if currentDeadline == nil {
		return p.LaunchGuard(ctx, launch)
	}
	for attempt := 1; ; attempt++ {
		launch.DeadlineNS = cmp.Or(currentDeadline(), launch.DeadlineNS)
		guardConn, err := p.LaunchGuard(ctx, launch)
		if !errors.Is(err, guard.ErrPastDeadline) || attempt == maxGuardLaunches || currentDeadline() <= launch.DeadlineNS {
			return guardConn, err
		}
	}
}

// ReconnectToRunningQEMU connects a Machine from NewMachine to its QEMU after an agent restart. The
// caller must keep renewing the lease, because a frozen QEMU does not answer. If QEMU has exited,
// the error wraps ErrStopped and describes the exit.
func (m *Machine) ReconnectToRunningQEMU(ctx context.Context) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("adopt guest %q: %w", m.Spec().Name, err)
		}
		var exited *exitedError
		if errors.As(err, &exited) {
			err = fmt.Errorf("%w: %w", ErrStopped, err)
		}
	}()
	if err := m.platform.Network.TieToLease(ctx, m.guard, m.Spec()); err != nil { // the previous agent may not have got that far
		m.platform.Log.Warn(untiedWarning, "vm", m.Spec().Name, "error", err)
	}
	monitor, err := connectMonitor(ctx, m.platform, m.guard, m.Spec(), m.layout)
	if err != nil {
		return err
	}
	if err := m.platform.limitNAT(m.guard, monitor, m.Spec()); err != nil {
		m.platform.Log.Warn("cannot filter the guest's NAT", "vm", m.Spec().Name, "error", err)
	}

	// Left to RetryWriteThrough, because it may drain the disks, whose requests can wait for the rest of the adoption.
	m.writeThrough.isPending.Store(true)
	return m.attach(ctx, monitor)
}

func checkStart(r StartRequest) error {
	if err := r.Layout.CheckSocketPathLength(); err != nil {
		return err
	}
	if isGuardRunning(r.Layout) {
		return ErrRunning
	}
	if info, err := os.Stat(r.Layout.State); err != nil || !info.IsDir() {
		return fmt.Errorf("%w: it has no directory %s", ErrNotFound, r.Layout.State)
	}
	if !r.Options.Incoming { // skip the check for an incoming guest, because probing QEMU would delay a failover or migration
		if unsupported := r.Spec.UnsupportedHardware(r.Host.capabilities(), "on this host"); len(unsupported) > 0 {
			return fmt.Errorf("%w: %s", errLaunch, parse.Join(unsupported, "; "))
		}
	}
	for _, path := range DiskPaths(r.Spec, r.Layout, r.Options.UseReplicaDisks) {
		if _, err := os.Stat(path); err != nil && !disk.IsRBD(path) {
			return diskError(r, path, err)
		}
		if disk.IsDevice(path) {
			if err := disk.CheckDeviceUnused(path); err != nil {
				return fmt.Errorf("%w: disk: %w", ErrMissingPrerequisite, err)
			}
		}
	}
	return checkConflicts(r.Spec, r.Layout, r.Options, r.OtherGuestsDisks)
}

// guardExitTimeout is how long a guard may outlive its QEMU while it writes the exit record.
const guardExitTimeout = time.Second

// isGuardRunning reports whether a guard is listening on the guest's socket, after giving an
// exiting guard guardExitTimeout to finish. The kernel accepts the connection even if the guard is
// stopped or busy.
func isGuardRunning(l Layout) bool {
	for deadline := time.Now().Add(guardExitTimeout); ; time.Sleep(10 * time.Millisecond) {
		conn, err := net.Dial("unixpacket", l.GuardSocket())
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
	return removeFile(l.ExitRecordPath())
}

func clearRuntime(l Layout) error {
	var errs []error
	for _, path := range []string{
		l.AgentQMPSocket(), l.GuardQMPSocket(), l.SerialSocket(), l.GuestAgentSocket(), l.VNCSocket(), l.CloudInitSeedPath(), l.TPMSocket(),
		l.CephConfigPath(), l.GuardConfigPath(), l.UnreliableDirtyTrackingMarker(), l.ActivityLogInvalidatorSocket(), l.tpmRelaySocket(),
		l.kernelConfigPath(), l.flashSyncerSocket(), l.flashImageLink(),
	} {
		errs = append(errs, removeFile(path))
	}
	errs = append(errs, removeTPMWorkingDir(l))
	return errors.Join(errs...)
}

func launchConfig(r StartRequest) guard.LaunchConfig {
	l := r.Layout
	return guard.LaunchConfig{
		Guest:      guard.GuestIdentity{Name: r.Spec.Name, UUID: r.Spec.UUID},
		Argv:       Cmdline(r.Spec, l, r.Host, r.Options),
		ConfigPath: l.GuardConfigPath(),
		LogPath:    l.QEMULogPath(),
		Socket:     l.GuardSocket(),
		QMPSocket:  l.GuardQMPSocket(),
		ExitPath:   l.ExitRecordPath(),
		Epoch:      r.Epoch,
		DeadlineNS: r.DeadlineNS,
		Standby:    r.Options.Incoming,
		Isolation:  guard.LeaseExpiryPolicy(r.Spec.Isolation),
		Limits:     r.Priorities,
		TPM:        tpmRelayConfig(r),
		Flash:      flashSyncerConfig(r),
		Sentinel:   &guard.ActivityLogInvalidator{Socket: l.ActivityLogInvalidatorSocket(), File: l.ActivityLogPath()},
	}
}

// connectMonitor returns the monitor of a QEMU once that has built its machine.
func connectMonitor(ctx context.Context, p Platform, guardConn Guard, s specs.Spec, l Layout) (Monitor, error) {
	monitor, err := dialUntilUp(ctx, p, guardConn, l.AgentQMPSocket())
	if err != nil || s.Append == "" {
		return monitor, err
	}

	err = finishPreconfig(ctx, monitor, guardConn.LaunchConfig().Argv, s)
	if err == nil {
		return monitor, nil
	}

	_ = monitor.Close() // its error would only repeat err
	select {
	case <-guardConn.Done():
		return nil, &exitedError{exitEvidence{}.ClassifyExitFromGuard(guardConn)}
	case <-time.After(guardExitTimeout):
		return nil, fmt.Errorf("pass the kernel's arguments: %w", err)
	}
}

// dialUntilUp retries connecting to the monitor until it succeeds, QEMU exits or
// monitorStartTimeout passes.
func dialUntilUp(ctx context.Context, p Platform, guardConn Guard, socket string) (Monitor, error) {
	ctx, cancel := context.WithTimeout(ctx, monitorStartTimeout)
	defer cancel()
	retry := time.NewTicker(2 * time.Millisecond)
	defer retry.Stop()
	for {
		monitor, err := p.DialMonitor(ctx, socket)
		if err == nil {
			return monitor, nil
		}
		select {
		case <-guardConn.Done():
			return nil, &exitedError{exitEvidence{}.ClassifyExitFromGuard(guardConn)}
		case <-ctx.Done():
			return nil, fmt.Errorf("its monitor %s does not answer: %w", filepath.Base(socket), err)
		case <-retry.C:
		}
	}
}

// exitedError reports that QEMU has exited, and how.
type exitedError struct{ exit Exit }

func (e *exitedError) Error() string { return e.exit.String() }

// launchError wraps an error from Platform.LaunchGuard, using QEMU's message if the guard recorded one.
func launchError(err error) error {
	if errors.Is(err, guard.ErrRunning) {
		return fmt.Errorf("%w: %w", ErrRunning, err)
	}
	var gone *guard.QEMUExitedError
	if errors.As(err, &gone) && gone.Record != nil {
		return fmt.Errorf("%w: %s", errLaunch, exitEvidence{}.ClassifyExit(gone.Record))
	}
	return fmt.Errorf("%w: %w", errLaunch, err)
}

// killAndWait kills QEMU and waits for it to exit, so that its files can be removed.
func killAndWait(guardConn Guard) error {
	ctx, cancel := context.WithTimeout(context.Background(), killTimeout)
	defer cancel()
	killErr := killViaGuard(ctx, guardConn)
	select {
	case <-guardConn.Done():
		return nil
	case <-ctx.Done():
		return errors.Join(fmt.Errorf("QEMU does not exit: %w", ctx.Err()), killErr)
	}
}

// killViaGuard asks the guard to kill QEMU, and kills QEMU directly if the guard fails to.
func killViaGuard(ctx context.Context, guardConn Guard) error {
	killCtx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	err := guardConn.Kill(killCtx)
	if err != nil {
		return guardConn.KillQEMUDirectly()
	}
	return nil
}

// createRAMFile creates the guest's memory as a sparse file. A leftover file is unlinked rather
// than truncated, because a QEMU that hangs in the kernel may still have it mapped.
func createRAMFile(path string, size specs.Size) (err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	if err := removeFile(path); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	// QEMU dies with SIGBUS when the guest touches a page that the file system has no space for, so
	// refuse to start instead.
	if free, err := freeSpace(filepath.Dir(path)); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	} else if free < size {
		return fmt.Errorf("create the guest's memory file %s: %w: it needs %v, the file system has %v free", path, ErrNoSpace, size, free/specs.MiB*specs.MiB)
	}
	file, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	defer func() {
		if err = errors.Join(err, file.Close()); err != nil {
			err = errors.Join(fmt.Errorf("create the guest's memory file: %w", err), removeFile(path))
		}
	}()
	return file.Truncate(int64(size))
}

// checkRAMFile verifies that the memory file of a guest to be resumed exists and has the right
// size.
func checkRAMFile(path string, size specs.Size) error {
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("memory of the guest to be resumed: %w", err)
	}
	if !info.Mode().IsRegular() || info.Size() != int64(size) {
		return fmt.Errorf("memory of the guest to be resumed: %s has %v, the guest has %v", path, specs.Size(info.Size()), size)
	}
	return nil
}

func freeSpace(dir string) (specs.Size, error) {
	fs, err := mounts.Statfs(dir)
	if err != nil {
		return 0, fmt.Errorf("free space of %s: %w", dir, err)
	}
	return specs.Size(fs.Free), nil
}

// removeFile is like os.Remove but ignores a missing file.
func removeFile(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// CleanUpAfterExit removes what a stopped guest left outside its state directory: taps, sockets
// and, unless keepRAMFile is set, the file that backs its RAM. Set keepRAMFile if that file now
// holds the replica of a guest that runs on another host.
func CleanUpAfterExit(p Platform, s specs.Spec, l Layout, keepRAMFile bool) error {
	if isGuardRunning(l) {
		return fmt.Errorf("clean up after guest %q: %w", s.Name, ErrRunning)
	}
	errs := []error{clearRuntime(l)}
	for i := range specs.MaxNICs { // including NICs that were removed
		errs = append(errs, p.Network.Remove(specs.BridgeTapName(s.UUID, i)))
	}
	for i, nic := range s.NICs {
		if nic.Type == specs.NICTap {
			errs = append(errs, p.Network.ReleaseFromLease(s.TapName(i)))
		}
	}
	if !keepRAMFile {
		errs = append(errs, removeFile(l.RAMPath()))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("clean up after guest %q: %w", s.Name, err)
	}
	return nil
}

// undoList collects rollback steps and runs them in reverse order.
type undoList []func() error

func (u *undoList) add(step func() error) { *u = append(*u, step) }

func (u *undoList) run() error {
	var errs []error
	for i := len(*u) - 1; i >= 0; i-- {
		errs = append(errs, (*u)[i]())
	}
	return errors.Join(errs...)
}
