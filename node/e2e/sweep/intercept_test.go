package sweep

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The interceptor stops a host's processes before each sync, rename and removal, with a seccomp filter
// (seccomp_unotify(2)). It therefore sees every such call, also of etcd and qemu-img, without a hook in the code.

// fileCall says which arguments of a system call name its file. An index of -1 means that there is no such argument.
type fileCall struct {
	kind             stepKind
	descriptor, path int
}

var fileCalls = map[uint32]fileCall{
	unix.SYS_FSYNC: {syncFile, 0, -1}, unix.SYS_FDATASYNC: {syncFile, 0, -1}, unix.SYS_SYNCFS: {syncFile, 0, -1},
	unix.SYS_RENAME: {rename, -1, 1}, unix.SYS_RENAMEAT: {rename, 2, 3}, unix.SYS_RENAMEAT2: {rename, 2, 3},
	unix.SYS_LINK: {rename, -1, 1}, unix.SYS_LINKAT: {rename, 2, 3},
	unix.SYS_UNLINK: {remove, -1, 0}, unix.SYS_UNLINKAT: {remove, 0, 1}, unix.SYS_RMDIR: {remove, -1, 0},
}

// stoppedCall is struct seccomp_notif.
type stoppedCall struct {
	id            uint64
	thread, flags uint32
	number, arch  uint32
	address       uint64
	arguments     [6]uint64
}

// callResponse is struct seccomp_notif_resp.
type callResponse struct {
	id    uint64
	value int64
	errno int32
	flags uint32
}

// interceptor owns the goroutines that answer the stopped calls.
type interceptor struct{ listeners sync.WaitGroup }

// start runs launch, and passes the file calls of all processes that it starts to proceed. A call for which
// proceed returns false waits until its process is killed.
func (i *interceptor) start(launch func() error, proceed func(stoppedCall) bool) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread ends together with its filter
		if unix.Gettid() == unix.Getpid() {
			defer runtime.UnlockOSThread() // the main thread cannot end
			result <- i.start(launch, proceed)
			return
		}
		listener, err := installFilter()
		if err == nil {
			i.listeners.Go(func() { answerCalls(listener, proceed) })
			err = launch()
		}
		result <- err
	}()
	return <-result
}

// wait returns when all intercepted processes have exited.
func (i *interceptor) wait() { i.listeners.Wait() }

func installFilter() (listener int, _ error) {
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}} // loads the call's number
	for number := range fileCalls {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: number, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW})
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	// Without WAIT_KILLABLE_RECV, a signal would restart a stopped call, which would then count twice.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW
	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, fmt.Errorf("install a seccomp filter, which needs root and Linux 5.19: %w", errno)
	}
	return int(fd), nil
}

// answerCalls returns when no process has the filter any more.
func answerCalls(listener int, proceed func(stoppedCall) bool) {
	defer unix.Close(listener)
	for {
		ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(ready, -1); errors.Is(err, unix.EINTR) {
			continue
		} else if err != nil || ready[0].Revents&unix.POLLHUP != 0 {
			return
		}
		var call stoppedCall
		if ready[0].Revents&unix.POLLIN == 0 || ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) != 0 || !proceed(call) {
			continue
		}
		response := callResponse{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		for ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response)) == unix.EINTR { // any other error means that the caller is dead
		}
	}
}

func ioctl(fd int, request uintptr, argument unsafe.Pointer) unix.Errno {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(argument))
	return errno
}

// program returns the caller's vmctl command, such as "node" or "etcd", or the name of another program.
func (c stoppedCall) program() string {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", c.thread))
	arguments := strings.Split(string(line), "\x00")
	if name := filepath.Base(arguments[0]); name != vmctlName || len(arguments) < 2 {
		return name
	}
	return arguments[1]
}

// file returns the kind of the call, and the path that it syncs, creates or removes.
func (c stoppedCall) file() (stepKind, string) {
	call, path := fileCalls[c.number], ""
	if call.path >= 0 {
		path = c.readString(uintptr(c.arguments[call.path]))
	}
	if filepath.IsAbs(path) {
		return call.kind, path
	}
	link := "cwd"
	if call.descriptor >= 0 && int32(c.arguments[call.descriptor]) != unix.AT_FDCWD {
		link = fmt.Sprint("fd/", int32(c.arguments[call.descriptor]))
	}
	base, _ := os.Readlink(fmt.Sprintf("/proc/%d/%s", c.thread, link))
	return call.kind, filepath.Join(strings.TrimSuffix(base, " (deleted)"), path)
}

func (c stoppedCall) readString(address uintptr) string {
	text := make([]byte, 512)
	local := []unix.Iovec{{Base: &text[0], Len: uint64(len(text))}}
	_, _ = unix.ProcessVMReadv(int(c.thread), local, []unix.RemoteIovec{{Base: address, Len: len(text)}}, 0) // it stops at an unmapped page
	text, _, _ = bytes.Cut(text, []byte{0})
	return string(text)
}
