package wire

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"unsafe"
)

// RawSyscallConn is a net.Conn whose Read and Write bypass the Go scheduler's system call
// bookkeeping, to reduce latency; see the package comment. Deadlines, Close and all other methods
// are those of the wrapped connection.
type PromptConn struct {
	net.Conn
	raw syscall.RawConn
}

// WithRawSyscalls wraps conn in a RawSyscallConn. A connection without a file descriptor is
// returned unchanged.
func New(conn net.Conn) net.Conn {
	below, ok := conn.(syscall.Conn)
	if !ok {
		return conn
	}
	raw, err := below.SyscallConn()
	if err != nil {
		return conn
	}
	return &PromptConn{Conn: conn, raw: raw}
}

// maxSyscallBytes limits the size of one system call, because a goroutine cannot be preempted
// during a raw one.
const most = 256 << 10

// Read implements net.Conn.
func (c *PromptConn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	n, err := call("read", c.raw.Read, syscall.SYS_READ, p[:min(len(p), most)])
	if err == nil && n == 0 {
		err = io.EOF
	}
	return n, err
}

// Write implements net.Conn.
func (c *PromptConn) Write(p []byte) (written int, err error) {
	for written < len(p) {
		n, err := call("write", c.raw.Write, syscall.SYS_WRITE, p[written:min(len(p), written+most)])
		if err == nil && n == 0 {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return written, err
		}
		written += n
	}
	return written, nil
}

// rawIO makes a read or write system call once the socket is ready. p must not be empty.
func call(op string, when func(func(fd uintptr) bool) error, number uintptr, p []byte) (n int, err error) {
	var failed syscall.Errno
	err = when(func(fd uintptr) bool {
		for {
			var r uintptr
			r, _, failed = syscall.RawSyscall(number, fd, uintptr(unsafe.Pointer(&p[0])), uintptr(len(p)))
			if failed != syscall.EINTR {
				n = int(r)
				return failed != syscall.EAGAIN
			}
		}
	})
	var told *net.OpError
	if errors.As(err, &told) { // closed or timed out; net names the op raw-read or raw-write
		told.Op = op
	}
	if err != nil {
		return 0, err
	}
	if failed != 0 {
		return 0, os.NewSyscallError(op, failed)
	}
	return n, nil
}
