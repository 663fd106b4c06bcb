package transport

import (
	"cmp"
	"context"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// Listen opens a listener for other nodes. The kernel passes a connection on only once it has data or is a
// second old. Probes of the kernel therefore neither wake the agent, nor fill the backlog of a stopped one.
func Listen(addr string) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) (err error) {
		failure := raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_DEFER_ACCEPT, 1) })
		return cmp.Or(failure, err)
	}}
	config.SetMultipathTCP(false) // older kernels do not defer for it
	return config.Listen(context.Background(), "tcp", addr)
}
