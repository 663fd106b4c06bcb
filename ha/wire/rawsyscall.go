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
type RawSyscallConn struct {
	net.Conn
	raw syscall.RawConn
}

// WithRawSyscalls wraps conn in a RawSyscallConn. A connection without a file descriptor is
// returned unchanged.
func WithRawSyscalls(conn net.Conn) net.Conn {
	sysConn, ok := conn.(syscall.Conn)
	if !ok {
		return conn
	}
	raw, err := sysConn.SyscallConn()
	if err != nil {
		return conn
	}
	return &RawSyscallConn{Conn: conn, raw: raw}
}

// maxSyscallBytes limits the bytes per system call, because the Go scheduler cannot preempt a
// goroutine during a raw system call.
const maxSyscallBytes = 256 << 10

// Read implements net.Conn.
func (c *RawSyscallConn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	n, err := rawIO("read", c.raw.Read, syscall.SYS_READ, p[:min(len(p), maxSyscallBytes)])
	if err == nil && n == 0 {
		err = io.EOF
	}
	return n, err
}

// Write implements net.Conn.
func (c *RawSyscallConn) Write(p []byte) (written int, err error) {
	for written < len(p) {
		n, err := rawIO("write", c.raw.Write, syscall.SYS_WRITE, p[written:min(len(p), written+maxSyscallBytes)])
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
func rawIO(op string, whenReady func(func(fd uintptr) bool) error, number uintptr, p []byte) (n int, err error) {
	var errno syscall.Errno
	err = whenReady(func(fd uintptr) bool {
		for {
			var r uintptr
			r, _, errno = syscall.RawSyscall(number, fd, uintptr(unsafe.Pointer(&p[0])), uintptr(len(p)))
			if errno != syscall.EINTR {
				n = int(r)
				return errno != syscall.EAGAIN
			}
		}
	})
	var opErr *net.OpError
	// The connection was closed or timed out. Package net calls the operation "raw-read" or
	// "raw-write" in the error, so restore the usual name.
	if errors.As(err, &opErr) {
		opErr.Op = op
	}
	if err != nil {
		return 0, err
	}
	if errno != 0 {
		return 0, os.NewSyscallError(op, errno)
	}
	return n, nil
}
