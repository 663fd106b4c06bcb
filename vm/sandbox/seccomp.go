package sandbox

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"
)

// deniedSyscalls fail with ENOSYS in a jail. QEMU's own seccomp filter covers further calls and
// kills QEMU if it makes one.
var deniedSyscalls = []uint32{
	unix.SYS_SYMLINKAT, unix.SYS_LINKAT, unix.SYS_MKNODAT, unix.SYS_UNSHARE, unix.SYS_MOUNT, unix.SYS_BPF, unix.SYS_PERF_EVENT_OPEN,
	unix.SYS_PTRACE, unix.SYS_PROCESS_VM_READV, unix.SYS_PROCESS_VM_WRITEV, unix.SYS_PIDFD_GETFD, unix.SYS_KCMP, unix.SYS_GET_ROBUST_LIST,
	unix.SYS_MOVE_PAGES, unix.SYS_MIGRATE_PAGES, unix.SYS_KEYCTL, unix.SYS_ADD_KEY, unix.SYS_REQUEST_KEY,
	unix.SYS_IO_URING_SETUP, unix.SYS_CLONE3, // denied outright, because seccomp cannot inspect what these two do; programs fall back to older calls
	unix.SYS_IO_SETUP, // dirty page tracking finds direct reads in flight only if they block a thread
}

// deniedToolSyscalls keep a tool from changing who may access a file that it owns.
var deniedToolSyscalls = []uint32{
	unix.SYS_FCHMOD, unix.SYS_FCHMODAT2, unix.SYS_FCHOWN, unix.SYS_FCHOWNAT,
	unix.SYS_FSETXATTR, unix.SYS_SETXATTRAT, unix.SYS_FREMOVEXATTR, unix.SYS_REMOVEXATTRAT,
}

// Offsets in the kernel's seccomp_data.
const nrOffset, archOffset, arg0Offset, arg1Offset, arg2Offset = 0, 4, 16, 24, 32

var (
	allow  = unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}
	refuse = unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)}
	notify = unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF}
)

func load(at uint32) unix.SockFilter {
	return unix.SockFilter{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: at}
}

func skip(test uint16, value uint32, yes, no uint8) unix.SockFilter {
	return unix.SockFilter{Code: unix.BPF_JMP | test, K: value, Jt: yes, Jf: no}
}

// InstallFilter installs the seccomp filter of guests and tools on the current thread. Child processes inherit
// the filter.
func InstallFilter(network, uevents bool) error {
	const x32 = 0x40000000
	program := []unix.SockFilter{load(archOffset), skip(unix.BPF_JEQ, auditArch, 1, 0), refuse, load(nrOffset), skip(unix.BPF_JGE, x32, 0, 1), refuse}
	for _, call := range slices.Concat(deniedSyscalls, deniedLegacySyscalls) {
		program = append(program, skip(unix.BPF_JEQ, call, 0, 1), refuse)
	}
	program = append(program, skip(unix.BPF_JEQ, unix.SYS_CLONE, 0, 4), load(arg0Offset), skip(unix.BPF_JSET, unix.CLONE_NEWUSER, 0, 1), refuse, allow)
	if uevents {
		program = append(program, skip(unix.BPF_JEQ, unix.SYS_SOCKET, 0, 5), load(arg0Offset), skip(unix.BPF_JEQ, unix.AF_NETLINK, 0, 3),
			load(arg2Offset), skip(unix.BPF_JEQ, unix.NETLINK_KOBJECT_UEVENT, 0, 1), allow, load(nrOffset))
	}
	if !network {
		program = append(program, skip(unix.BPF_JEQ, unix.SYS_SOCKET, 0, 3), load(arg0Offset), skip(unix.BPF_JEQ, unix.AF_UNIX, 1, 0), refuse)
	}
	_, err := install(append(program, allow), 0)
	return err
}

// installToolFilter adds a tool's rules to those of InstallFilter, and returns the descriptor on which the broker
// receives the calls.
func installToolFilter(network bool) (listener int, err error) {
	if err := InstallFilter(network, false); err != nil {
		return -1, err
	}
	program := []unix.SockFilter{load(nrOffset)}
	for _, call := range append([]uint32{unix.SYS_OPENAT, unix.SYS_CONNECT}, legacyOpenSyscalls...) {
		program = append(program, skip(unix.BPF_JEQ, call, 0, 1), notify)
	}
	for _, call := range deniedToolSyscalls {
		program = append(program, skip(unix.BPF_JEQ, call, 0, 1), refuse)
	}
	if !network { // abstract addresses need no file, and a datagram socket sends to them without connect
		const notStream = ^uint32(unix.SOCK_STREAM | unix.SOCK_CLOEXEC | unix.SOCK_NONBLOCK)
		program = append(program, skip(unix.BPF_JEQ, unix.SYS_BIND, 0, 1), refuse,
			skip(unix.BPF_JEQ, unix.SYS_SOCKET, 1, 0), skip(unix.BPF_JEQ, unix.SYS_SOCKETPAIR, 0, 5),
			load(arg0Offset), skip(unix.BPF_JEQ, unix.AF_UNIX, 0, 2), load(arg1Offset), skip(unix.BPF_JSET, notStream, 0, 1), refuse)
	}
	listener, err = install(append(program, allow), unix.SECCOMP_FILTER_FLAG_NEW_LISTENER)
	if errors.Is(err, unix.EBUSY) {
		err = fmt.Errorf("another program, such as a container manager, intercepts system calls already: %w", errors.ErrUnsupported)
	}
	return listener, err
}

func install(program []unix.SockFilter, flags uintptr) (int, error) {
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return -1, os.NewSyscallError("prctl", err)
	}
	filter := unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
	result, _, failed := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&filter)))
	if failed != 0 {
		return -1, os.NewSyscallError("seccomp", failed)
	}
	return int(result), nil
}
