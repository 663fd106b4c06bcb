package state

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
)

// ErrTaken says that somebody else has the guest's serial line.
var ErrTaken = errors.New("somebody else has its serial line")

// lineWait is how long that one may take to let go, as when a page is loaded anew.
const lineWait = 2 * time.Second

// Serial opens the machine's serial line, for one at a time: QEMU would take a second one, tell it nothing, and
// give the guest its keys when the first has left.
func (m *Machine) Serial(ctx context.Context, socket string) (io.ReadWriteCloser, error) {
	for end := time.Now().Add(lineWait); !m.serial.CompareAndSwap(false, true); task.Pause(ctx, lineWait/100) {
		if time.Now().After(end) || ctx.Err() != nil {
			return nil, ErrTaken
		}
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		m.serial.Store(false)
		return nil, err
	}
	return line{conn.(*net.UnixConn), sync.OnceFunc(func() { m.serial.Store(false) })}, nil
}

type line struct {
	*net.UnixConn
	free func()
}

func (l line) Close() error {
	defer l.free()
	return l.UnixConn.Close()
}

// Screen opens the machine's screen, which speaks VNC.
func (m *Machine) Screen(ctx context.Context, socket string) (io.ReadWriteCloser, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		return nil, err
	}
	return vm.Between(ctx, m, conn), nil
}
