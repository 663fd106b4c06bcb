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

// ErrSerialInUse is returned when another client is connected to the guest's serial console.
var ErrSerialInUse = errors.New("its serial console is in use by another client")

// serialWaitTimeout is how long to wait for the previous client to disconnect, as during a browser
// reload.
const serialWaitTimeout = 2 * time.Second

// DialSerial connects to the machine's serial console. Only one client is allowed at a time: QEMU
// would accept a second connection, send it no output, and deliver its input to the guest after the
// first client disconnects.
func (m *Machine) DialSerial(ctx context.Context, socketPath string) (io.ReadWriteCloser, error) {
	for end := time.Now().Add(serialWaitTimeout); !m.serialInUse.CompareAndSwap(false, true); task.Sleep(ctx, serialWaitTimeout/100) {
		if time.Now().After(end) || ctx.Err() != nil {
			return nil, ErrSerialInUse
		}
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socketPath)
	if err != nil {
		m.serialInUse.Store(false)
		return nil, err
	}
	return serialConn{conn.(*net.UnixConn), sync.OnceFunc(func() { m.serialInUse.Store(false) })}, nil
}

type serialConn struct {
	*net.UnixConn
	release func()
}

func (l serialConn) Close() error {
	defer l.release()
	return l.UnixConn.Close()
}

// DialVNC connects to the machine's VNC display.
func (m *Machine) DialVNC(ctx context.Context, socketPath string) (io.ReadWriteCloser, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socketPath)
	if err != nil {
		return nil, err
	}
	return vm.NewPauseAwareVNCConn(ctx, m, conn), nil
}
