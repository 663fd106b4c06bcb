package guard

import (
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"vmctl/vm/disk"
)

// ErrJailUnsupported means that the host or a file system lacks what QEMU's sandbox needs.
var ErrJailUnsupported = errors.New("cannot set up a jail on this host")

// Jail describes the sandbox of a process: its user, and the files, devices and privileges it gets.
type Jail struct {
	User     int      `json:"user"`    // UID and GID
	Owned    []string `json:"own"`     // files and directories that are chowned to User, with each directory's direct entries
	Writable []string `json:"lent"`    // files that User may write through an ACL; their owner is unchanged
	Visible  []string `json:"shown"`   // paths that are visible in the jail, with their existing permissions
	Sockets  string   `json:"sockets"` // socket directory, shared with root
	Devices  []string `json:"devices"`

	Network  bool `json:"network"`   // allows sockets other than AF_UNIX
	LowPorts bool `json:"low_ports"` // allows listening on ports below 1024
	Faults   bool `json:"faults"`    // allows userfaultfd for kernel-mode faults, for post-copy

	Uevents    bool `json:"uevents,omitempty"`     // allows the uevent socket, without which libusb does not initialize
	LockMemory bool `json:"lock_memory,omitempty"` // allows pinning guest memory, for VFIO
}

// AddExternalDisk gives the jail access to a user-supplied disk image and to its data and backing
// files, without changing their owner.
func (j *Jail) AddExternalDisk(path string, dependencies disk.ReferencedFiles) {
	j.Writable = append(append(j.Writable, path), dependencies.Writable...)
	for _, base := range dependencies.ReadOnly {
		if isMountable(base) && (!disk.InSameDirectory(base, path) || grantACL(base, j.User, permRead) == nil) {
			j.Visible = append(j.Visible, base)
		}
	}
}

// isMountable reports whether path exists outside /proc and /sys, and so stays accessible while the
// jail is built.
func isMountable(path string) bool {
	resolved, err := filepath.EvalSymlinks(path)
	return err == nil && !strings.HasPrefix(resolved, "/proc/") && !strings.HasPrefix(resolved, "/sys/")
}

// The UIDs of sandboxed QEMUs lie above the range used by containers and below the range reserved
// by systemd.
const (
	firstJailUID = 0x70000000
	numJailUIDs  = 0x0ffe0000
)

// JailUID returns the UID under which the sandboxed QEMU of the guest with this UUID runs. The UID
// is the same on every host.
func JailUID(guestUUID string) int {
	hash := fnv.New64a()
	hash.Write([]byte(guestUUID))
	return firstJailUID + int(hash.Sum64()%numJailUIDs)
}

// JailUIDOfProcess returns the UID of a jailed process, or 0 if the process is not jailed.
func JailUIDOfProcess(pid int) int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "\nUid:")
	var user int
	if _, err := fmt.Sscan(rest, &user); err != nil || user < firstJailUID {
		return 0
	}
	return user
}

// StartProcess builds the jail, adds its credentials and capabilities to attr, and calls start,
// which must spawn the process with attr. The caller must stay locked to its OS thread permanently,
// because the thread keeps the seccomp filter. If the error is ErrJailUnsupported, start was not
// called.
func (j *Jail) StartProcess(attr *syscall.SysProcAttr, start func() error) (err error) {
	if err := j.grantAccess(); err != nil {
		return jailSetupError(err)
	}
	back, err := saveMountNamespace()
	if err == nil {
		err = os.NewSyscallError("unshare", unix.Unshare(unix.CLONE_FS|unix.CLONE_NEWNS))
	}
	if err != nil {
		return jailSetupError(err)
	}
	defer func() { err = errors.Join(err, back()) }()
	if err := j.buildRoot(); err != nil {
		return jailSetupError(err)
	}
	if err := installSeccompFilter(j.Network, j.Uevents); err != nil {
		return jailSetupError(err)
	}
	attr.Credential = &syscall.Credential{Uid: uint32(j.User), Gid: uint32(j.User)}
	if j.LowPorts {
		attr.AmbientCaps = append(attr.AmbientCaps, unix.CAP_NET_BIND_SERVICE)
	}
	if j.LockMemory {
		attr.AmbientCaps = append(attr.AmbientCaps, unix.CAP_IPC_LOCK)
	}
	if j.Faults { // userfaultfd needs CAP_SYS_PTRACE, which is otherwise useless in a sandbox without /proc or tracing syscalls
		attr.AmbientCaps = append(attr.AmbientCaps, unix.CAP_SYS_PTRACE)
	}
	return start()
}

func jailSetupError(err error) error {
	for _, unsupported := range []error{unix.EPERM, unix.EACCES, unix.EINVAL, errors.ErrUnsupported} {
		if errors.Is(err, unsupported) {
			return fmt.Errorf("%w: %w", ErrJailUnsupported, err)
		}
	}
	return fmt.Errorf("set up the jail: %w", err)
}

// grantAccess gives the jail's user access to its files and to the socket directory.
func (j *Jail) grantAccess() error {
	return errors.Join(j.grantFileAccess(), os.Chown(j.Sockets, 0, j.User), os.Chmod(j.Sockets, os.ModeSticky|0o770))
}

func (j *Jail) grantFileAccess() (err error) {
	for _, path := range j.Owned {
		err = errors.Join(err, chownToUser(path, j.User))
		entries, _ := os.ReadDir(path)
		for _, entry := range entries {
			_ = os.Lchown(filepath.Join(path, entry.Name()), j.User, j.User) // a failure surfaces when the file is opened
		}
	}
	for _, path := range j.Writable {
		err = errors.Join(err, grantACL(path, j.User, permRead|permWrite))
	}
	return err
}
