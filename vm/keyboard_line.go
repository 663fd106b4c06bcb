package vm

import (
	"context"
	"net"
	"time"
)

// writeBound is how long a QEMU that does not read may keep a checkpoint waiting.
const writeBound = 250 * time.Millisecond

// KeyboardMachine runs a function while nobody pauses the guest.
type KeyboardMachine interface {
	Exclusive(ctx context.Context, do func(context.Context) error) error
}

// Between is a connection to a machine's VNC socket whose writes wait for a pause to end, or for ctx.
func Between(ctx context.Context, m KeyboardMachine, vnc net.Conn) net.Conn {
	return line{Conn: vnc, exclusive: func(do func(context.Context) error) error { return m.Exclusive(ctx, do) }}
}

type line struct {
	net.Conn
	exclusive func(func(context.Context) error) error
}

func (l line) Write(p []byte) (n int, err error) {
	err = l.exclusive(func(context.Context) (err error) {
		if err = l.SetWriteDeadline(time.Now().Add(writeBound)); err == nil {
			n, err = l.Conn.Write(p)
		}
		return err
	})
	return n, err
}
