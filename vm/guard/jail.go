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

// ErrImpossible says that this host cannot confine the program.
var ErrImpossible = errors.New("it cannot be confined")

// Jail is what a program may reach.
type Jail struct {
	User    int      `json:"user"`    // and group
	Own     []string `json:"own"`     // files and flat directories that become the user's
	Lent    []string `json:"lent"`    // files that it may write, and that keep their owner
	Shown   []string `json:"shown"`   // paths that it sees, with the rights that anybody has
	Sockets string   `json:"sockets"` // a directory that it shares with root
	Devices []string `json:"devices"`

	Network  bool `json:"network"`   // it may use IP
	LowPorts bool `json:"low_ports"` // and listen below 1024
	Faults   bool `json:"faults"`    // it may handle the kernel's page faults, for memory that follows a guest
}

// Lend adds a disk of somebody else's, and the files that it needs.
func (j *Jail) Lend(path string, needs disk.Needs) {
	j.Lent = append(append(j.Lent, path), needs.Data...)
	for _, base := range needs.Bases {
		if reachable(base) && (!disk.Beside(base, path) || lend(base, j.User, mayRead) == nil) {
			j.Shown = append(j.Shown, base)
		}
	}
}

// reachable says whether a file is still there while a jail is built.
func reachable(path string) bool {
	resolved, err := filepath.EvalSymlinks(path)
	return err == nil && !strings.HasPrefix(resolved, "/proc/") && !strings.HasPrefix(resolved, "/sys/")
}

// Users lie above those of containers, and below what systemd keeps for itself.
const (
	firstUser = 0x70000000
	users     = 0x0ffe0000
)

// User is that of a guest, on every host.
func User(uuid string) int {
	hash := fnv.New64a()
	hash.Write([]byte(uuid))
	return firstUser + int(hash.Sum64()%users)
}

// Of is the user of a process in a jail; 0: it is in none.
func Of(pid int) int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "\nUid:")
	var user int
	if _, err := fmt.Sscan(rest, &user); err != nil || user < firstUser {
		return 0
	}
	return user
}

// Run calls start, which makes the process with these attributes. The caller is locked to its
// thread for good: that keeps the filter of system calls. After an ErrImpossible start was not called.
func (j *Jail) Run(attr *syscall.SysProcAttr, start func() error) (err error) {
	if err := j.give(); err != nil {
		return impossible(err)
	}
	back, err := wayBack()
	if err == nil {
		err = os.NewSyscallError("unshare", unix.Unshare(unix.CLONE_FS|unix.CLONE_NEWNS))
	}
	if err != nil {
		return impossible(err)
	}
	defer func() { err = errors.Join(err, back()) }()
	if err := j.build(); err != nil {
		return impossible(err)
	}
	if err := restrict(j.Network); err != nil {
		return impossible(err)
	}
	attr.Credential = &syscall.Credential{Uid: uint32(j.User), Gid: uint32(j.User)}
	if j.LowPorts {
		attr.AmbientCaps = append(attr.AmbientCaps, unix.CAP_NET_BIND_SERVICE)
	}
	if j.Faults { // without /proc and the calls that trace, nothing else comes of it
		attr.AmbientCaps = append(attr.AmbientCaps, unix.CAP_SYS_PTRACE)
	}
	return start()
}

func impossible(err error) error {
	for _, lack := range []error{unix.EPERM, unix.EACCES, unix.EINVAL, errors.ErrUnsupported} {
		if errors.Is(err, lack) {
			return fmt.Errorf("%w: %w", ErrImpossible, err)
		}
	}
	return fmt.Errorf("confine it: %w", err)
}

// give lets the user have the files and the sockets.
func (j *Jail) give() error {
	return errors.Join(j.giveFiles(), os.Chown(j.Sockets, 0, j.User), os.Chmod(j.Sockets, os.ModeSticky|0o770))
}

func (j *Jail) giveFiles() (err error) {
	for _, path := range j.Own {
		err = errors.Join(err, own(path, j.User))
		inside, _ := os.ReadDir(path)
		for _, entry := range inside {
			_ = os.Lchown(filepath.Join(path, entry.Name()), j.User, j.User) // who needs it says so
		}
	}
	for _, path := range j.Lent {
		err = errors.Join(err, lend(path, j.User, mayRead|mayWrite))
	}
	return err
}
