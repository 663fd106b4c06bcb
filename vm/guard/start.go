package guard

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"vmctl/vm/wait"
)

const (
	startPollInterval = 2 * time.Millisecond
	// earlyExitTimeout is how long Start waits for QEMU's monitor socket, in order to report a QEMU
	// that exits immediately. It is short because the lease must be renewed soon afterwards.
	earlyExitTimeout  = 500 * time.Millisecond
	abortStartTimeout = 2 * time.Second
)

// Launcher starts the command `vmctl guard CONFIGFILE` as a process that outlives the caller.
type Launcher interface {
	// Launch returns once the process has started. gone is closed when the process exits, and is
	// nil if the launcher does not track that.
	Launch(ctx context.Context, exe, config string, l LaunchConfig) (gone <-chan struct{}, err error)
}

// Start writes the configuration, launches a guard and waits until the guard responds. exe is the
// vmctl binary. If QEMU cannot start or exits immediately, the error includes QEMU's last output.
// Start fails with ErrPastDeadline if the lease expired first, and with ErrRunning if the guest
// already has a guard; use Attach in that case.
func Start(ctx context.Context, exe string, config LaunchConfig, launcher Launcher) (*Client, error) {
	if config.ID == "" {
		config.ID = rand.Text()
	}
	fail := func(err error) (*Client, error) {
		return nil, fmt.Errorf("start guest %s: %w", config.Guest.Name, err)
	}
	if err := config.Validate(); err != nil {
		return fail(err)
	}
	if isGuardPresent(ctx, config) {
		return fail(fmt.Errorf("%w (socket %s)", ErrRunning, config.Socket))
	}
	if err := writeLaunch(config); err != nil {
		return fail(err)
	}
	logOffset := fileSize(config.LogPath)
	gone, err := launcher.Launch(ctx, exe, config.ConfigPath, config)
	if err != nil {
		if r, ok := launchExitRecord(config); ok {
			err = startError(r) // the exit record is more specific than the launcher's error
		}
		return fail(err)
	}
	c, err := waitForGuard(ctx, config, gone, logOffset)
	if errors.Is(err, ErrPastDeadline) && gone != nil {
		select { // the caller may launch the next guard at once, which needs this one's socket
		case <-gone:
		case <-ctx.Done():
		}
	}
	if err != nil {
		if ctx.Err() != nil {
			abortStart(ctx, config)
		}
		return fail(err)
	}
	return c, nil
}

// isGuardPresent reports whether a guard, even a stopped one, is listening on the socket. An
// exiting guard may still accept a connection but then hangs up, so that case is retried.
func isGuardPresent(ctx context.Context, l LaunchConfig) bool {
	ctx, cancel := context.WithTimeout(ctx, earlyExitTimeout)
	defer cancel()
	for {
		c, err := dial(ctx, l)
		if err != nil {
			return false
		}
		_, err = c.Status(ctx)
		_ = c.Close()
		if !errors.Is(err, ErrDetached) {
			return true
		}
		if !wait.Sleep(ctx, startPollInterval) {
			return true
		}
	}
}

// waitForGuard polls until the new guard responds and returns a client for it.
func waitForGuard(ctx context.Context, l LaunchConfig, gone <-chan struct{}, logOffset int64) (*Client, error) {
	for {
		c, err := dial(ctx, l)
		if err == nil {
			if c, err = verifyStart(ctx, c, l); err == nil {
				return c, nil
			}
		}
		if r, ok := launchExitRecord(l); ok {
			return nil, startError(r)
		}
		if errors.Is(err, ErrRunning) {
			return nil, err
		}
		select {
		case <-time.After(startPollInterval):
		case <-gone:
			if r, ok := launchExitRecord(l); ok {
				return nil, startError(r)
			}
			return nil, fmt.Errorf("the guard exited before it responded: %s", describeLogTail(l.LogPath, logOffset))
		case <-ctx.Done():
			return nil, fmt.Errorf("the guard does not answer (%w): %w; %s", err, ctx.Err(), describeLogTail(l.LogPath, logOffset))
		}
	}
}

// abortStart kills whatever a canceled Start has launched. Otherwise a guest that needs no lease
// would keep running, although Start has reported a failure. abortStart also removes the
// configuration file, so a guard that has not read it yet cannot start.
func abortStart(ctx context.Context, l LaunchConfig) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortStartTimeout)
	defer cancel()
	for ctx.Err() == nil {
		if c, err := dial(ctx, l); err == nil {
			s, err := c.identify(ctx)
			if err == nil && s.LaunchID == l.ID {
				err = c.Kill(ctx)
			}
			_ = c.Close()
			if err == nil {
				return
			}
		}
		if _, exited := launchExitRecord(l); exited {
			return
		}
		_ = os.Remove(l.ConfigPath)
		wait.Sleep(ctx, startPollInterval)
	}
}

// verifyStart identifies the guard and briefly waits for an early QEMU failure. It closes c on
// error.
func verifyStart(ctx context.Context, c *Client, l LaunchConfig) (*Client, error) {
	s, err := c.identify(ctx)
	if err == nil && s.LaunchID != l.ID {
		err = fmt.Errorf("%w (pid %d)", ErrRunning, s.GuardPID)
	}
	if err != nil {
		_ = c.Close()
		return nil, err
	}
	timeout := time.After(earlyExitTimeout)
	for l.QMPSocket != "" {
		if _, err := os.Stat(l.QMPSocket); err == nil {
			return c, nil
		}
		select {
		case <-time.After(startPollInterval):
		case <-c.Done():
			_ = c.Close()
			return nil, ErrGone
		case <-timeout:
			return c, nil
		case <-ctx.Done():
			_ = c.Close()
			return nil, ctx.Err()
		}
	}
	return c, nil
}

// launchExitRecord returns the exit record of this launch and ignores records of earlier launches.
func launchExitRecord(l LaunchConfig) (*ExitRecord, bool) {
	r, err := readExitRecord(l.ExitPath)
	if err != nil || r.LaunchID != l.ID {
		return nil, false
	}
	return &r, true
}

func startError(r *ExitRecord) error {
	switch r.Reason {
	case ReasonExpiredBeforeStart:
		return fmt.Errorf("%w: the lease ended before QEMU was started; get a new one and start again", ErrPastDeadline)
	case ReasonStartFailed:
		return errors.New(r.Message)
	}
	return &QEMUExitedError{Record: r, Detail: "QEMU exited immediately"}
}

func describeLogTail(path string, from int64) string {
	if text := strings.TrimSpace(tail(path, from)); text != "" {
		return "its log says:\n" + text
	}
	return "its log " + path + " has no new output"
}

// Attach connects to a running guard, for example after an agent restart, and verifies the identity
// of its QEMU process. If the guest has exited, Attach fails with a *QEMUExitedError (ErrGone), which
// holds the exit record if there is one. If the configuration file does not exist, Attach fails
// with ErrNoGuard.
func Attach(ctx context.Context, configPath string) (*Client, error) {
	l, err := readLaunch(configPath)
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("adopt guest: %w: %w", ErrNoGuard, err)
	}
	if err != nil {
		return nil, fmt.Errorf("adopt guest: %w", err)
	}
	c, err := dial(ctx, l)
	if err == nil {
		if _, err = c.identify(ctx); err != nil {
			_ = c.Close()
		}
	}
	if err == nil {
		return c, nil
	}
	if ctx.Err() == nil && isGuardGone(err) {
		gone := &QEMUExitedError{Detail: err.Error()}
		if r, readErr := readExitRecord(l.ExitPath); readErr == nil {
			gone.Record = &r
		}
		err = gone
	}
	return nil, fmt.Errorf("adopt guest %s: %w", l.Guest.Name, err)
}
