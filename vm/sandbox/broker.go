package sandbox

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"
)

// grant is a file of the host that a tool may open.
type grant struct {
	path       string
	isWritable bool
	inherited  *os.File // or nil
}

// grants returns the files by the names under which the tool opens them.
func (a Access) grants() map[string]grant {
	files := map[string]grant{}
	for _, path := range a.Read {
		files[path] = grant{path: path}
	}
	for _, path := range a.Write {
		files[path] = grant{path: path, isWritable: true}
	}
	for i, file := range a.Inherited {
		files[InheritedPath(i)] = grant{path: fmt.Sprint("/proc/self/fd/", file.Fd()), inherited: file}
	}
	return files
}

// open opens the file with those of the tool's flags that are harmless.
func (g grant) open(flags int) (fd int, err error) {
	if !g.isWritable && flags&(unix.O_ACCMODE|unix.O_CREAT|unix.O_TRUNC) != unix.O_RDONLY {
		return -1, unix.EACCES
	}
	if g.inherited == nil {
		return openDisk(g.path, flags)
	}
	// Once the caller has closed the file, its number may stand for any other.
	raw, err := g.inherited.SyscallConn()
	if err != nil || raw.Control(func(uintptr) { fd, err = openDisk(g.path, flags) }) != nil {
		return -1, unix.EBADF
	}
	return fd, err
}

// openDisk opens only regular files and block devices. A directory would lead out of the sandbox, and a pipe would block.
func openDisk(path string, flags int) (fd int, err error) {
	var stat unix.Stat_t
	isDisk := func() bool { return stat.Mode&unix.S_IFMT == unix.S_IFREG || stat.Mode&unix.S_IFMT == unix.S_IFBLK }
	if unix.Stat(path, &stat) == nil && !isDisk() {
		if stat.Mode&unix.S_IFMT == unix.S_IFDIR {
			return -1, unix.EISDIR
		}
		return -1, unix.EINVAL
	}
	flags &= unix.O_ACCMODE | unix.O_CREAT | unix.O_EXCL | unix.O_TRUNC | unix.O_APPEND | unix.O_DIRECT | unix.O_SYNC | unix.O_NONBLOCK
	for err = unix.EINTR; err == unix.EINTR; {
		fd, err = unix.Open(path, flags|unix.O_CLOEXEC|unix.O_NOCTTY, 0o600)
	}
	if err == nil && (unix.Fstat(fd, &stat) != nil || !isDisk()) {
		_ = unix.Close(fd)
		return -1, unix.EINVAL
	}
	return fd, err
}

// broker answers the open and connect calls of one tool. The tool can change a name after the broker has read it,
// so a name only selects a grant. A call that the broker lets continue has the sandbox's own rights.
type broker struct {
	Access
	files    map[string]grant
	listener int
	done     chan struct{}
	err      error // a failure of the broker itself; valid after done
}

func newBroker(a Access) *broker {
	return &broker{Access: a, files: a.grants(), done: make(chan struct{})}
}

// These are the kernel's seccomp_notif, seccomp_notif_resp and seccomp_notif_addfd.
type (
	notification struct {
		id         uint64
		thread, _  uint32
		syscall, _ uint32
		_          uint64
		args       [6]uint64
	}
	response struct {
		id    uint64
		value int64
		errno int32
		flags uint32
	}
	addedFD struct {
		id                                 uint64
		flags, source, target, targetFlags uint32
	}
)

// errContinue has the kernel execute a call as the tool made it.
var errContinue = errors.New("continue the system call")

// serve returns when the tool and the thread that started it have exited.
func (b *broker) serve(listener int) {
	defer close(b.done)
	defer unix.Close(listener)
	b.listener = listener
	for {
		ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(ready, -1); err != nil && err != unix.EINTR || ready[0].Revents&unix.POLLHUP != 0 {
			b.err = errors.Join(b.err, err)
			return
		}
		if ready[0].Revents&unix.POLLIN == 0 {
			continue
		}
		var call notification
		if _, err := b.ioctl(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)); err == nil {
			answer := b.answer(call)
			_, _ = b.ioctl(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&answer)) // fails if a signal has ended the call
		}
	}
}

func (b *broker) answer(call notification) response {
	var result int
	var err error
	switch call.syscall {
	case unix.SYS_CONNECT:
		err = b.connect(call)
	case unix.SYS_OPENAT:
		result, err = b.open(call, call.args[1], int(call.args[2]))
	default:
		result, err = b.open(call, call.args[0], int(call.args[1]))
	}
	switch errno := unix.EIO; {
	case err == nil:
		return response{id: call.id, value: int64(result)}
	case errors.Is(err, errContinue):
		return response{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	default:
		errors.As(err, &errno)
		return response{id: call.id, errno: -int32(errno)}
	}
}

func (b *broker) open(call notification, nameAddress uint64, flags int) (int, error) {
	file, ok := b.find(b.readString(call, nameAddress))
	if !ok {
		return 0, errContinue
	}
	fd, err := file.open(flags)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd) // before the tool continues, so that this copy never keeps its locks alive
	return b.ioctl(unix.SECCOMP_IOCTL_NOTIF_ADDFD, unsafe.Pointer(&addedFD{id: call.id, source: uint32(fd), targetFlags: uint32(flags & unix.O_CLOEXEC)}))
}

// find also accepts another spelling of a granted path, because QEMU composes the paths of backing files itself.
func (b *broker) find(name string) (grant, bool) {
	if file, ok := b.files[name]; ok {
		return file, true
	}
	for _, path := range slices.Concat(b.Write, b.Read) {
		if filepath.Base(path) != filepath.Base(name) {
			continue
		}
		granted, _ := os.Stat(path)
		if named, _ := os.Stat(name); os.SameFile(granted, named) {
			return b.files[path], true
		}
	}
	return grant{}, false
}

// connect replaces the tool's socket with a connected one.
func (b *broker) connect(call notification) error {
	path := b.readString(call, call.args[1]+uint64(unsafe.Offsetof(unix.RawSockaddrUnix{}.Path)))
	if path == "" || !slices.Contains(b.Sockets, path) {
		if b.Network {
			return errContinue
		}
		return unix.EACCES
	}
	// Without SOCK_NONBLOCK, a full backlog would block the broker.
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := errors.Join(unix.Connect(fd, &unix.SockaddrUnix{Name: path}), unix.SetNonblock(fd, false)); err != nil {
		return err
	}
	replacement := addedFD{id: call.id, flags: unix.SECCOMP_ADDFD_FLAG_SETFD, source: uint32(fd), target: uint32(call.args[0]), targetFlags: unix.O_CLOEXEC}
	_, err = b.ioctl(unix.SECCOMP_IOCTL_NOTIF_ADDFD, unsafe.Pointer(&replacement))
	return err
}

// readString returns "" if the caller has no string at that address.
func (b *broker) readString(call notification, address uint64) string {
	data, err := readMemory(int(call.thread), uintptr(address))
	if IsUnsupported(err) {
		b.err = err
	}
	text, _, _ := bytes.Cut(data, []byte{0})
	return string(text)
}

// readMemory reads as much as a path can take, or up to the end of the mapping.
func readMemory(thread int, address uintptr) ([]byte, error) {
	data := make([]byte, unix.PathMax)
	n, err := unix.ProcessVMReadv(thread, []unix.Iovec{{Base: &data[0], Len: unix.PathMax}}, []unix.RemoteIovec{{Base: address, Len: unix.PathMax}}, 0)
	return data[:max(n, 0)], os.NewSyscallError("process_vm_readv", err)
}

func (b *broker) ioctl(request uintptr, argument unsafe.Pointer) (int, error) {
	for {
		result, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(b.listener), request, uintptr(argument))
		if errno == 0 {
			return int(result), nil
		}
		if errno != unix.EINTR {
			return 0, errno
		}
	}
}
