package vm

import (
	"context"
	"net"
	"time"
)

// vncWriteTimeout limits a write to QEMU's VNC socket, because no checkpoint can start during such
// a write.
const vncWriteTimeout = 250 * time.Millisecond

// RunStateLocker runs a function while no other operation can pause the guest. Machine implements
// it.
type RunStateLocker interface {
	WithRunStateLock(ctx context.Context, do func(context.Context) error) error
}

// NewPauseAwareVNCConn wraps a connection to a guest's VNC socket so that each write waits for the
// current checkpoint pause, or ctx, to end. QEMU drops input that arrives while the guest is
// paused.
func NewPauseAwareVNCConn(ctx context.Context, machine RunStateLocker, vnc net.Conn) net.Conn {
	return vncConn{Conn: vnc, exclusive: func(do func(context.Context) error) error { return machine.WithRunStateLock(ctx, do) }}
}

type vncConn struct {
	net.Conn
	exclusive func(func(context.Context) error) error
}

func (l vncConn) Write(p []byte) (n int, err error) {
	err = l.exclusive(func(context.Context) (err error) {
		if err = l.SetWriteDeadline(time.Now().Add(vncWriteTimeout)); err == nil {
			n, err = l.Conn.Write(p)
		}
		return err
	})
	return n, err
}
