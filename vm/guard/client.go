package guard

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	writeTimeout      = 5 * time.Second // limits a write to a guard that does not read its socket
	exitReportTimeout = 7 * time.Second // the longest wait for the guard's exit event after QEMU has exited
)

// Client is the agent's connection to a guard. It is safe for concurrent use. Client also holds a
// pidfd for QEMU, so KillQEMUDirectly works without the guard's help.
type Client struct {
	launch    LaunchConfig
	conn      *net.UnixConn
	process   *process
	pid       int
	initial   Status
	workers   sync.WaitGroup
	closing   chan struct{}
	closeOnce sync.Once

	writeMu sync.Mutex // serializes packet writes

	mu      sync.Mutex
	seq     uint64
	pending map[uint64]chan reply
	connErr error // set once, when the connection closes
	record  *ExitRecord

	hangup chan struct{} // closed when the connection closes
	dead   chan struct{} // closed when QEMU has exited
	done   chan struct{} // closed once QEMU has exited and the guard's exit report has arrived or timed out
}

// dial connects to the guard's socket. The caller verifies the other end with identify.
func dial(ctx context.Context, l LaunchConfig) (*Client, error) {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unixpacket", l.Socket)
	if err != nil {
		return nil, fmt.Errorf("connect to the guard of %s: %w", l.Guest.Name, err)
	}
	c := &Client{
		launch: l, conn: conn.(*net.UnixConn), pending: map[uint64]chan reply{},
		closing: make(chan struct{}), hangup: make(chan struct{}), dead: make(chan struct{}), done: make(chan struct{}),
	}
	c.workers.Go(c.readLoop)
	return c, nil
}

// identify verifies that the other end is this guest's guard and runs as root or the current user.
// It then opens a pidfd for QEMU.
func (c *Client) identify(ctx context.Context) (Status, error) {
	s, err := c.Status(ctx)
	if err != nil {
		return s, err
	}
	cred, err := peerCred(c.conn)
	if err != nil {
		return s, err
	}
	if cred.Uid != 0 && int(cred.Uid) != os.Geteuid() || int(cred.Pid) != s.GuardPID {
		return s, fmt.Errorf("socket %s belongs to process %d of user %d, not to a guard: remove it manually", c.launch.Socket, cred.Pid, cred.Uid)
	}
	if s.UUID != c.launch.Guest.UUID {
		return s, fmt.Errorf("socket %s belongs to the guard of guest %s, not of %s", c.launch.Socket, s.UUID, c.launch.Guest.UUID)
	}
	if c.process, err = openProcess(s.PID); err != nil {
		return s, &QEMUExitedError{Detail: err.Error()}
	}
	// Compare start times only after opening the pidfd. A match then proves that the pidfd refers
	// to the guard's QEMU and not to a process that reused the pid.
	start, err := startTime(s.PID)
	if err != nil || start != s.StartTime {
		return s, &QEMUExitedError{Detail: fmt.Sprintf("process %d is not the QEMU of this guard (started at tick %d, not %d)", s.PID, start, s.StartTime)}
	}
	c.pid, c.initial = s.PID, s
	c.workers.Go(c.waitForExit)
	return s, nil
}

func peerCred(conn *net.UnixConn) (cred *unix.Ucred, err error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return nil, fmt.Errorf("identify guard: %w", err)
	}
	var credErr error
	err = raw.Control(func(fd uintptr) {
		cred, credErr = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})
	if err = errors.Join(err, credErr); err != nil {
		return nil, fmt.Errorf("identify guard: %w", err)
	}
	return cred, nil
}

// readLoop dispatches replies and events until the connection closes.
func (c *Client) readLoop() {
	defer close(c.hangup)
	var buf [maxMessage + 1]byte
	for {
		n, err := c.conn.Read(buf[:])
		var r reply
		if err == nil {
			r, err = decodeReply(buf[:n])
		}
		if err != nil {
			c.fail(fmt.Errorf("%w: %w", ErrDetached, err))
			return
		}
		if r.tag == 0 {
			if record, err := decodeExit(r.fields); err == nil {
				c.setExitRecord(record)
			}
			continue // unknown events from newer guards are ignored
		}
		c.mu.Lock()
		ch := c.pending[r.tag]
		delete(c.pending, r.tag)
		c.mu.Unlock()
		if ch != nil {
			ch <- r // buffered; never blocks
		}
	}
}

func (c *Client) fail(err error) {
	_ = c.conn.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.connErr = err
	for tag, ch := range c.pending {
		delete(c.pending, tag)
		close(ch)
	}
}

// setExitRecord stores how QEMU exited. If the guard's exit record file describes the same process
// as r, it stores that record instead, because the file has more fields.
func (c *Client) setExitRecord(r ExitRecord) {
	if full, err := readExitRecord(c.launch.ExitPath); err == nil && full.PID == r.PID {
		r = full
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.record = &r
}

// waitForExit waits for QEMU to exit and then for the guard's exit report.
func (c *Client) waitForExit() {
	if c.process.wait() != nil {
		return // the client was closed
	}
	close(c.dead)
	select {
	case <-c.hangup:
	case <-c.closing:
		return
	case <-time.After(exitReportTimeout):
	}
	if r, err := readExitRecord(c.launch.ExitPath); err == nil && r.PID == c.pid {
		c.setExitRecord(r)
	}
	close(c.done)
}

// Done returns a channel that is closed once all QEMU threads have exited and the guard has
// reported the exit or timed out. After Close the channel is never closed.
func (c *Client) Done() <-chan struct{} { return c.done }

// QEMUExited returns a channel that is closed as soon as all QEMU threads have exited. Unlike Done,
// it does not wait for the guard's exit report.
func (c *Client) QEMUExited() <-chan struct{} { return c.dead }

// QEMUExitRecord returns QEMU's exit record. It returns false if QEMU is still running or the guard
// was killed too.
func (c *Client) QEMUExitRecord() (record ExitRecord, known bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.record == nil {
		return ExitRecord{}, false
	}
	return *c.record, true
}

// QEMUPID returns QEMU's process ID.
func (c *Client) QEMUPID() int { return c.pid }

// LaunchConfig returns the configuration that the guard was started with.
func (c *Client) LaunchConfig() LaunchConfig { return c.launch }

// InitialStatus returns the status that the guard reported when this client connected.
func (c *Client) InitialStatus() Status { return c.initial }

// KillQEMUDirectly sends SIGKILL directly to QEMU, for use when the guard is unresponsive. The
// caller must wait for Done, because a process in uninterruptible sleep does not exit immediately.
func (c *Client) KillQEMUDirectly() error {
	if err := c.process.kill(); err != nil {
		return fmt.Errorf("kill QEMU (pid %d): %w", c.pid, err)
	}
	return nil
}

// Close disconnects and leaves the guard and the guest running. If this client has paused the guest
// for a checkpoint, the guard resumes the guest. Close is idempotent and always returns nil.
func (c *Client) Close() error {
	c.closeOnce.Do(func() {
		close(c.closing)
		_ = c.conn.Close()
		if c.process != nil {
			c.process.close()
		}
	})
	c.workers.Wait()
	return nil
}

// resumePollInterval is how often EndPause checks whether the guard has finished resuming a guest
// whose checkpoint pause took too long.
const resumePollInterval = 20 * time.Millisecond

// AnnouncePause announces that the guest is about to be stopped for a checkpoint. If EndPause does
// not follow within timeout (at most 10 minutes), or this client disconnects, the guard aborts the
// pause and resumes the guest. IDs start at 1 and must increase. Never begin a pause for a guest
// that the user paused.
//
// AnnouncePause fails with errPauseUsed, ErrGone or errPauseBusy. Retry after errPauseBusy: another
// pause is open, or the guard is still resuming the guest.
func (c *Client) AnnouncePause(ctx context.Context, pauseID uint64, timeout time.Duration) error {
	_, err := c.call(ctx, verbPauseBegin, pauseID, uint64(max(timeout, 0)))
	return err
}

// EndPause ends the checkpoint pause that AnnouncePause began. It reports whether the guard had
// aborted the pause by resuming the guest itself. If so, the guest may have run and everything
// captured during the pause must be discarded. If not, the guard will never resume the guest for
// this pause.
//
// After an abort, EndPause waits until no `cont` from the guard is in flight, so that none can undo
// a later stop. If ctx expires during that wait, EndPause returns true and errPauseBusy.
func (c *Client) EndPause(ctx context.Context, pauseID uint64) (aborted bool, err error) {
	fields, err := c.call(ctx, verbPauseEnd, pauseID)
	if err != nil {
		return false, err
	}
	if len(fields) != 1 || fields[0] != "0" && fields[0] != "1" {
		return true, fmt.Errorf("%w: answer %.60q to pause-end", errMalformed, fields)
	}
	if fields[0] == "0" {
		return false, nil
	}
	tick := time.NewTicker(resumePollInterval)
	defer tick.Stop()
	for {
		s, err := c.Status(ctx)
		if ctx.Err() != nil {
			return true, fmt.Errorf("%w: %w", errPauseBusy, ctx.Err())
		}
		if err != nil {
			return true, err
		}
		if !s.Resuming {
			return true, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}
