package guard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"
)

// detectTimeout limits how long an unresponsive D-Bus can delay the agent's start.
const detectTimeout = 2 * time.Second

// DetectLauncher returns a SystemdLauncher if the host runs systemd, systemd responds and the caller
// is root. Otherwise it returns a SetsidLauncher.
func DetectLauncher(ctx context.Context) Launcher {
	ctx, cancel := context.WithTimeout(ctx, detectTimeout)
	defer cancel()
	if l, err := newSystemdLauncher(ctx); err == nil && os.Geteuid() == 0 {
		return l
	}
	return &SetsidLauncher{}
}

// isGuardGone reports whether err means that no guard is listening, as opposed to a guard that is
// unresponsive or belongs to someone else.
func isGuardGone(err error) bool {
	return errors.Is(err, ErrGone) || errors.Is(err, ErrDetached) ||
		errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, os.ErrNotExist)
}

// SetsidLauncher is the Launcher for hosts without systemd. It starts the guard in a new session,
// so signals for the agent's process group or terminal do not reach the guard. The zero value is
// ready to use.
type SetsidLauncher struct{ children sync.WaitGroup }

// Launch implements Launcher. The guard's output goes to the guest's log.
func (s *SetsidLauncher) Launch(_ context.Context, exe, configPath string, launch LaunchConfig) (gone <-chan struct{}, err error) {
	return s.StartDetached(launch.LogPath, exe, "guard", configPath)
}

// StartDetached starts exe in a new session and appends its output to logPath. gone is closed when
// the process has exited.
func (s *SetsidLauncher) StartDetached(logPath, exe string, args ...string) (gone <-chan struct{}, err error) {
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("open the log of %s: %w", args[0], err)
	}
	defer log.Close()
	// The command has no context, because the guard must outlive its starter.
	cmd := exec.Command(exe, args...)
	cmd.Dir = "/"
	cmd.Env = withoutServiceEnv(os.Environ())
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start the %s: %w", args[0], err)
	}
	exited := make(chan struct{})
	// Reap the guard so that it does not remain a zombie while the agent runs.
	s.children.Go(func() {
		defer close(exited)
		if p, err := openProcess(cmd.Process.Pid); err == nil {
			_ = p.wait() // parks the goroutine; cmd.Wait alone would occupy a thread
			p.close()
		}
		_ = cmd.Wait()
	})
	return exited, nil
}

// WaitForChildren blocks until all guards started by s, and therefore their guests, have exited. An
// agent that leaves its guests running must not call it.
func (s *SetsidLauncher) WaitForChildren() { s.children.Wait() }
