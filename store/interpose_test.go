package store

import (
	"os"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// call is a file-modifying system call, intercepted before the kernel executes it.
type call struct {
	nr     int
	data   []byte // for a write
	offset int64  // write offset, or the size for ftruncate
}

func (c call) isSync() bool { return c.nr == unix.SYS_FDATASYNC || c.nr == unix.SYS_FSYNC }

var interceptedCalls = []uint32{unix.SYS_PWRITE64, unix.SYS_FDATASYNC, unix.SYS_FSYNC, unix.SYS_FTRUNCATE}

// interpose runs fn on its own thread and passes each intercepted system call to decide before it
// executes. If decide returns a nonzero errno, the call fails with it instead. Interception uses
// seccomp user notification, so it shows bbolt's real system calls. Go's preemption signals do not
// interrupt a call once its notification has been received.
func interpose(t *testing.T, decide func(call) syscall.Errno, fn func()) {
	t.Helper()
	listener := make(chan int)
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so the thread and its filter exit with fn
		fd, err := installFilter()
		if err != nil {
			t.Errorf("seccomp: %v", err)
			close(listener)
			return
		}
		listener <- fd
		fn()
	}()
	fd, ok := <-listener
	if !ok {
		t.FailNow()
	}
	var served sync.WaitGroup
	served.Go(func() { serve(t, fd, done, decide) })
	<-done
	served.Wait()
	_ = unix.Close(fd)
}

func installFilter() (int, error) {
	program := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: 0}} // load the system call number
	for i, nr := range interceptedCalls {
		program = append(program, unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: nr, Jt: uint8(len(interceptedCalls) - i)})
	}
	program = append(program,
		unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF})
	prog := unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	fd, _, errno := unix.RawSyscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, uintptr(unsafe.Pointer(&prog)))
	if errno != 0 {
		return 0, errno
	}
	return int(fd), nil
}

type notification struct {
	id         uint64
	pid, flags uint32
	nr         int32
	arch       uint32
	ip         uint64
	args       [6]uint64
}

type response struct {
	id    uint64
	val   int64
	err   int32
	flags uint32
}

func serve(t *testing.T, fd int, done <-chan struct{}, decide func(call) syscall.Errno) {
	for {
		p := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		if _, err := unix.Poll(p, 5); err != nil && err != unix.EINTR {
			t.Errorf("poll: %v", err)
			return
		}
		if p[0].Revents&unix.POLLIN == 0 {
			select {
			case <-done:
				return
			default:
				continue
			}
		}
		var n notification
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&n))); errno != 0 {
			continue // the caller was interrupted and will retry
		}
		r := response{id: n.id}
		if errno := decide(readCall(t, n)); errno != 0 {
			r.err = -int32(errno)
		} else {
			r.flags = unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE
		}
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&r))); errno != 0 {
			t.Errorf("call %d answered too late: %v", n.nr, errno)
		}
	}
}

func readCall(t *testing.T, n notification) call {
	c := call{nr: int(n.nr)}
	switch n.nr {
	case unix.SYS_FTRUNCATE:
		c.offset = int64(n.args[1])
	case unix.SYS_PWRITE64:
		c.data, c.offset = make([]byte, n.args[2]), int64(n.args[3])
		local := []unix.Iovec{{Base: &c.data[0]}}
		local[0].SetLen(len(c.data))
		remote := []unix.RemoteIovec{{Base: uintptr(n.args[1]), Len: len(c.data)}}
		if got, err := unix.ProcessVMReadv(os.Getpid(), local, remote, 0); err != nil || got != len(c.data) {
			t.Errorf("read the data of a write: %d, %v", got, err)
		}
	}
	return c
}
