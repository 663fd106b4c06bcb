package guard

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"time"

	"vmctl/vm/wait"
)

const (
	qmpTimeout       = 2 * time.Second        // for QMP exchanges that are safe to abandon
	qmpRetryInterval = 500 * time.Millisecond // after a failed attempt
	qmpRecheckDelay  = 250 * time.Millisecond // delay before the run state is checked again, in case a dead agent's `stop` is still unread in QEMU's socket
)

var errTransientRunState = errors.New("QEMU is in a transient run state")

// resumeGuest resumes a guest that was stopped for a checkpoint. It checks again after a short
// delay, because the agent may have died with its `stop` still unread in QEMU's socket. resumeGuest
// retries until it succeeds, QEMU rejects a command or ctx is canceled. When it returns, none of
// its `cont` commands is in flight.
func resumeGuest(ctx context.Context, socket string) error {
	for checks := 0; checks < 2; {
		err := resumeOnce(ctx, socket)
		if ctx.Err() != nil {
			return nil // QEMU has exited or the guard is shutting down
		}
		var refused *qmpError
		if errors.As(err, &refused) {
			return err
		}
		delay := qmpRetryInterval
		if err == nil {
			checks++
			delay = qmpRecheckDelay
		}
		if checks == 2 {
			break
		}
		if !wait.Sleep(ctx, delay) {
			return nil
		}
	}
	return nil
}

// qmpError is an error response from QEMU.
type qmpError struct{ command, class, desc string }

func (e *qmpError) Error() string {
	return fmt.Sprintf("QEMU refused %s: %s (%s)", e.command, e.desc, e.class)
}

// resumeOnce resumes the guest if its run state is one that a checkpoint leaves behind. A guest
// that stopped for another reason (I/O error, panic) or has not started yet is left alone.
func resumeOnce(ctx context.Context, socket string) error {
	m, err := dialMonitor(ctx, socket)
	if err != nil {
		return err
	}
	defer m.close()
	var state struct{ Status string }
	if err := m.execute("query-status", qmpTimeout, &state); err != nil {
		return err
	}
	switch state.Status {
	case "paused", "postmigrate":
		// Wait without a timeout. Once sent, `cont` may execute at any later time, and no new pause
		// may begin until it has executed.
		return m.execute("cont", 0, nil)
	case "finish-migrate", "save-vm", "restore-vm":
		return fmt.Errorf("%w: %s", errTransientRunState, state.Status)
	}
	return nil
}

// monitor is a minimal QMP client for the guard.
type monitor struct {
	conn    net.Conn
	decoder *json.Decoder
	release func() bool
}

func dialMonitor(ctx context.Context, socket string) (*monitor, error) {
	d := net.Dialer{Timeout: qmpTimeout}
	conn, err := d.DialContext(ctx, "unix", socket)
	if err != nil {
		return nil, fmt.Errorf("connect to QEMU's monitor: %w", err)
	}
	m := &monitor{conn: conn, decoder: json.NewDecoder(conn)}
	m.release = context.AfterFunc(ctx, func() { _ = conn.Close() })
	var greeting struct{ QMP json.RawMessage }
	_ = conn.SetDeadline(time.Now().Add(qmpTimeout))
	if err := m.decoder.Decode(&greeting); err != nil {
		m.close()
		return nil, fmt.Errorf("wait for QEMU's greeting: %w", err)
	}
	if err := m.execute("qmp_capabilities", qmpTimeout, nil); err != nil {
		m.close()
		return nil, err
	}
	return m, nil
}

func (m *monitor) close() {
	m.release()
	_ = m.conn.Close()
}

// execute sends a command without arguments and skips events until the response arrives. A timeout
// of 0 waits for as long as the connection is open.
func (m *monitor) execute(command string, timeout time.Duration, reply any) error {
	var deadline time.Time
	if timeout > 0 {
		deadline = time.Now().Add(timeout)
	}
	_ = m.conn.SetDeadline(deadline)
	if _, err := fmt.Fprintf(m.conn, "{\"execute\":%q}\n", command); err != nil {
		return fmt.Errorf("send %s to QEMU: %w", command, err)
	}
	for {
		var response struct {
			Return json.RawMessage
			Error  *struct{ Class, Desc string }
		}
		if err := m.decoder.Decode(&response); err != nil {
			return fmt.Errorf("wait for QEMU's answer to %s: %w", command, err)
		}
		if response.Error != nil {
			return &qmpError{command, response.Error.Class, response.Error.Desc}
		}
		if response.Return == nil {
			continue // an event
		}
		if reply == nil {
			return nil
		}
		return json.Unmarshal(response.Return, reply)
	}
}
