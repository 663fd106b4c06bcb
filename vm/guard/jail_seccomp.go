package guard

import (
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

// installSeccompFilter installs the jail's filter on the current thread. Child processes inherit
// the filter.
func installSeccompFilter(network, uevents bool) error {
	const nrOffset, archOffset, arg0Offset, arg2Offset, x32 = 0, 4, 16, 32, 0x40000000
	load := func(at uint32) unix.SockFilter {
		return unix.SockFilter{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: at}
	}
	skip := func(test uint16, value uint32, yes, no uint8) unix.SockFilter {
		return unix.SockFilter{Code: unix.BPF_JMP | test, K: value, Jt: yes, Jf: no}
	}
	allow := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}
	refuse := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)}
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
	program = append(program, allow)
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return os.NewSyscallError("prctl", err)
	}
	filter := unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
	if _, _, failed := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&filter))); failed != 0 {
		return os.NewSyscallError("seccomp", failed)
	}
	return nil
}
