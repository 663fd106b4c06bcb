package guard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"golang.org/x/sys/unix"

	"vmctl/vm/boottime"
	"vmctl/vm/flash"
	"vmctl/vm/tpmrelay"
)

// exitRecordTimeout limits how long the guard tries to write the exit record. The guard then
// notifies its clients even if the write has not finished, so that a hung disk cannot hide QEMU's
// exit.
const exitRecordTimeout = 5 * time.Second

// Main runs a guard: it starts QEMU as configured in configPath and returns when QEMU has exited.
// Main changes process-wide settings and never unlocks its thread, so the process must exit
// afterwards. Canceling ctx has the same effect as SIGTERM.
func Main(ctx context.Context, configPath string, log *slog.Logger) error {
	// The kernel kills QEMU when the spawning thread exits, so this goroutine must keep its thread
	// until the process exits.
	runtime.LockOSThread()
	launch, err := readLaunch(configPath)
	if err != nil {
		return err
	}
	if err := redirectOutput(launch.LogPath); err != nil {
		log.Warn("cannot redirect the guard's output to the guest's log", "error", err)
	}
	tuneRuntime()
	srv, err := openServer(launch.Socket)
	if err != nil {
		return err // write no exit record, because another guard may own this socket and will write its own
	}
	defer srv.close()
	// The socket lock is held, so no other guard uses these files.
	for _, leftover := range []string{launch.ExitPath, launch.QMPSocket} {
		_ = syscall.Unlink(leftover)
	}
	logOffset := fileSize(launch.LogPath)
	g, err := startGuest(ctx, &launch, srv, log)
	if err != nil {
		reportExit(srv, startFailureRecord(&launch, err), launch.ExitPath, log)
		return err
	}
	runErr := g.run()
	record := g.finish(logOffset)
	reportExit(srv, &record, launch.ExitPath, log)
	if runErr != nil {
		return fmt.Errorf("guard of %s: %w", launch.Guest.Name, runErr)
	}
	return nil
}

// redirectOutput appends this process's standard output and error to the file at path.
func redirectOutput(path string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	fd := int(file.Fd())
	return errors.Join(unix.Dup3(fd, unix.Stdout, 0), unix.Dup3(fd, unix.Stderr, 0), file.Close())
}

// startGuest checks the lease, starts QEMU, and protects the guard against swapping, CPU load and
// the OOM killer.
func startGuest(ctx context.Context, l *LaunchConfig, p *server, log *slog.Logger) (*eventLoop, error) {
	bg, err := newBackground(log)
	if err != nil {
		return nil, err
	}
	g, err := newEventLoop(l, p, bg)
	if err != nil {
		return nil, err
	}
	if g.lease.isExpired(boottime.NowNS()) {
		return nil, fmt.Errorf("start QEMU of %s: %w", l.Guest.Name, ErrPastDeadline)
	}
	sentinel, err := l.Sentinel.listen()
	if err != nil {
		log.Warn("the guest runs without an activity log", "error", err)
	}
	tpm, err := listenForTPM(l, log)
	if err != nil {
		return nil, err
	}
	syncer, err := listenForFlash(l, log)
	if err != nil {
		return nil, err
	}
	if err := g.backstop.open(); err != nil {
		log.Warn("the kernel does not enforce the lease; see `vmctl doctor`", "error", err)
	}
	if g.child, err = spawn(l); err != nil {
		return nil, err
	}
	if err := g.child.applyLimits(l.Limits); err != nil {
		log.Warn("QEMU runs without its limits", "error", err)
	}
	if err := g.backstop.directAt(g.child.pid); err != nil {
		return nil, err
	}
	if _, err := g.armLeaseTimers(); err != nil {
		return nil, fmt.Errorf("arm lease timer: %w", err)
	}
	bg.start(ctx, l.QMPSocket, sentinel, tpm, syncer)
	if g.hardening, err = harden(); err != nil {
		bg.logAsync(slog.LevelWarn, "guard is not fully protected: "+err.Error(), 0)
	}
	// This does nothing unless the guard runs in a unit of Type=notify.
	_, _ = daemon.SdNotify(true, daemon.SdNotifyReady)
	return g, nil
}

// listenForTPM returns nil for a guest without a TPM.
func listenForTPM(l *LaunchConfig, log *slog.Logger) (*tpmrelay.Relay, error) {
	if l.TPM == nil {
		return nil, nil
	}
	return tpmrelay.Listen(*l.TPM, l.qemuUser(), log)
}

// listenForFlash returns nil for a QEMU that does not report its writes to a UEFI flash.
func listenForFlash(l *LaunchConfig, log *slog.Logger) (*flash.Syncer, error) {
	if l.Flash == nil {
		return nil, nil
	}
	return flash.Listen(*l.Flash, l.qemuUser(), log)
}

func (l *LaunchConfig) qemuUser() int {
	if l.Jail != nil {
		return l.Jail.User
	}
	return os.Getuid()
}

// finish kills QEMU if it is still running, releases the loop's resources and returns the exit
// record.
func (g *eventLoop) finish(logOffset int64) ExitRecord {
	if !g.reaped {
		g.kill(ReasonKilled)
		setNormalPriority()
		g.status, g.reaped = g.waitAndReap()
	}
	g.background.close()
	if !g.frozen { // release 0.3.0 would leave the filter on a tap that it uses again
		g.backstop.cutoff.Store(NoLeaseDeadline)
	}
	g.backstop.close()
	g.child.close()
	g.close()
	r := newExitRecord(g.launch)
	r.Epoch, r.PID, r.Code, r.Reason = g.lease.epoch, g.child.pid, g.status.ExitStatus(), ReasonExited
	if g.status.Signaled() {
		r.Signal = int(g.status.Signal())
	}
	if g.exitReason != "" {
		r.Reason = g.exitReason
	}
	r.Output, _ = runWithTimeout(exitRecordTimeout, func() string { return tail(g.launch.LogPath, logOffset) })
	return r
}

func (g *eventLoop) waitAndReap() (syscall.WaitStatus, bool) {
	for {
		fds := []unix.PollFd{{Fd: int32(g.child.pidfd), Events: unix.POLLIN}}
		_, _ = unix.Poll(fds, 1000)
		if status, ok := g.child.reap(); ok {
			return status, true
		}
	}
}

func newExitRecord(l *LaunchConfig) ExitRecord {
	return ExitRecord{LaunchID: l.ID, Guest: l.Guest, Epoch: l.Epoch, Time: time.Now().Truncate(time.Millisecond)}
}

func startFailureRecord(l *LaunchConfig, err error) *ExitRecord {
	r := newExitRecord(l)
	r.Code, r.Reason, r.Message = -1, ReasonStartFailed, err.Error()
	if errors.Is(err, ErrPastDeadline) {
		r.Reason = ReasonExpiredBeforeStart
	}
	return &r
}

// reportExit writes the exit record and then notifies the clients, so that a notified client finds
// the file.
func reportExit(p *server, r *ExitRecord, path string, log *slog.Logger) {
	err, ok := runWithTimeout(exitRecordTimeout, func() error { return writeExitRecord(path, r) })
	if err != nil || !ok {
		log.Error("cannot write the exit record", "error", err, "finished", ok)
	}
	p.stopListening()
	p.broadcast(appendExit(nil, r))
}
