package guard

import (
	"errors"
	"fmt"
	"os"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	maxClients  = 32
	lockTimeout = time.Second
)

// clientConn is an accepted connection. A free slot has fd -1.
type clientConn struct {
	fd     int
	serial uint64 // unlike fd, never reused
}

// server is the listening side of the control socket. It uses raw descriptors for the loop's epoll.
type server struct {
	path     string
	lock     *os.File // held until exit, so only one guard serves a socket path
	listenFD int
	serial   uint64
	slots    [maxClients]clientConn
}

// openServer locks the socket path and listens on it. It fails with ErrRunning if another guard
// holds the lock.
func openServer(path string) (*server, error) {
	lock, err := os.OpenFile(path+".lock", os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock guard socket: %w", err)
	}
	if err := acquireLock(int(lock.Fd())); err != nil {
		_ = lock.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("%w: %s is in use", ErrRunning, path)
		}
		return nil, fmt.Errorf("lock guard socket %s: %w", path, err)
	}
	p := &server{path: path, lock: lock, listenFD: -1}
	for i := range p.slots {
		p.slots[i].fd = -1
	}
	if err := p.bind(); err != nil {
		p.close()
		return nil, fmt.Errorf("listen on guard socket %s: %w", path, err)
	}
	return p, nil
}

// acquireLock retries briefly, because a killed guard releases its lock slightly after its QEMU is
// seen to exit.
func acquireLock(fd int) error {
	for end := time.Now().Add(lockTimeout); ; time.Sleep(lockTimeout / 100) {
		err := unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) || time.Now().After(end) {
			return err
		}
	}
}

func (p *server) bind() (err error) {
	// The lock is held, so an existing socket is stale.
	if err := os.Remove(p.path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	flags := unix.SOCK_SEQPACKET | unix.SOCK_CLOEXEC | unix.SOCK_NONBLOCK
	if p.listenFD, err = unix.Socket(unix.AF_UNIX, flags, 0); err != nil {
		return err
	}
	if err := unix.Bind(p.listenFD, &unix.SockaddrUnix{Name: p.path}); err != nil {
		return err
	}
	if err := os.Chmod(p.path, 0o600); err != nil {
		return err
	}
	return unix.Listen(p.listenFD, maxClients)
}

// accept accepts one pending connection. ok is false if none is pending. The connection is nil if
// it was rejected because its user is untrusted or all slots are taken.
func (p *server) accept() (_ *clientConn, ok bool) {
	flags := uintptr(unix.SOCK_CLOEXEC | unix.SOCK_NONBLOCK)
	// unix.Accept4 would allocate a peer address, which is not needed.
	r, _, errno := unix.Syscall6(unix.SYS_ACCEPT4, uintptr(p.listenFD), 0, 0, flags, 0, 0)
	if errno == unix.EINTR || errno == unix.ECONNABORTED {
		return nil, true
	}
	if errno != 0 {
		return nil, false
	}
	fd := int(r)
	for i := range p.slots {
		if p.slots[i].fd < 0 && isTrustedPeer(fd) {
			p.serial++
			p.slots[i] = clientConn{fd: fd, serial: p.serial}
			return &p.slots[i], true
		}
	}
	_ = unix.Close(fd)
	return nil, true
}

// isTrustedPeer reports whether the process at the other end of fd runs as root or as the guard's
// user.
func isTrustedPeer(fd int) bool {
	var cred unix.Ucred
	size := uint32(unsafe.Sizeof(cred))
	_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_PEERCRED,
		uintptr(unsafe.Pointer(&cred)), uintptr(unsafe.Pointer(&size)), 0)
	return errno == 0 && (cred.Uid == 0 || int(cred.Uid) == os.Geteuid())
}

func (p *server) find(fd int) *clientConn {
	for i := range p.slots {
		if p.slots[i].fd == fd {
			return &p.slots[i]
		}
	}
	return nil
}

// send reports whether the packet was sent. It never blocks, so a client that does not read its
// replies cannot delay lease enforcement.
func (p *clientConn) send(packet []byte) bool {
	return unix.Send(p.fd, packet, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL) == nil
}

func (p *clientConn) close() {
	_ = unix.Close(p.fd)
	p.fd = -1
}

func (p *server) broadcast(packet []byte) {
	for i := range p.slots {
		if p.slots[i].fd >= 0 {
			p.slots[i].send(packet)
		}
	}
}

// stopListening removes the socket and releases the lock. Call it before telling the clients that
// QEMU has exited, because a client may start the next guard immediately.
func (p *server) stopListening() {
	if p.listenFD >= 0 {
		_ = os.Remove(p.path)
		_ = unix.Close(p.listenFD)
		p.listenFD = -1
	}
	_ = p.lock.Close()
}

func (p *server) close() {
	p.stopListening()
	for i := range p.slots {
		if p.slots[i].fd >= 0 {
			p.slots[i].close()
		}
	}
}
