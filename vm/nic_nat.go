package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"vmctl/vm/guard"
	"vmctl/vm/network"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

func isNAT(nic specs.NIC) bool { return nic.Type == specs.NICUser }

// limitNAT keeps a guest's user networking from this host's services, if the spec says so.
func (p Platform) limitNAT(g Guard, monitor qmp.Executor, s specs.Spec) error {
	if !slices.ContainsFunc(s.NICs, isNAT) {
		return nil
	}

	hasOlderSockets, err := p.Network.SetHostAccess(g, !s.WallsOffHost())
	if err == nil && hasOlderSockets {
		err = reopenUDPForwards(monitor, s)
	}
	if err != nil && s.WallsOffHost() {
		return fmt.Errorf("%w; see `vmctl doctor`, or give the NIC host-access=on", err)
	}
	return err
}

// reopenUDPForwards replaces the sockets of forwarded UDP ports, through which the guest can send anywhere. A socket stays in the
// cgroup in which it was opened.
func reopenUDPForwards(monitor qmp.Executor, s specs.Spec) error {
	ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
	defer cancel()

	for i, nic := range s.NICs {
		for _, text := range nic.Forward {
			forward, err := specs.ParsePortForward(text)
			if err != nil || forward.Protocol != "udp" {
				continue
			}

			var output string
			port := fmt.Sprintf("n%d udp:%v", s.NICSlotNumber(i), forward.Host)
			for _, line := range []string{"hostfwd_remove " + port, fmt.Sprintf("hostfwd_add %s-:%d", port, forward.Guest)} {
				err = errors.Join(err, monitor.Execute(ctx, "human-monitor-command", qmpObject{"command-line": line}, &output))
			}
			if err == nil && output != "" {
				err = errors.New(strings.TrimSpace(output))
			}
			if err != nil {
				return fmt.Errorf("open the forwarded port %s again behind the NAT's filter: %w", text, err)
			}
		}
	}
	return nil
}

func (hostNetwork) SetHostAccess(g Guard, isAllowed bool) (hasOlderSockets bool, _ error) {
	dir, isUnit, err := socketCgroup(g)
	isWalled := err == nil && network.NATDrops(dir) != nil
	if isAllowed && !isWalled {
		return false, nil
	}
	if isAllowed {
		return false, network.OpenHost(dir)
	}

	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		return false, fmt.Errorf("create a control group for the guest's NAT: %w", err)
	}
	if err := network.WallOffHost(dir); err != nil {
		return false, err
	}
	return !isWalled && !isUnit, joinCgroup(dir, g.QEMUPID())
}

// canFilterNAT is set once CheckNATFilterSupport has succeeded, because the kernel does not take that back.
var canFilterNAT atomic.Bool

// CheckNATFilterSupport returns why this host cannot keep a guest behind NAT from its services, or nil.
func CheckNATFilterSupport() error {
	if canFilterNAT.Load() {
		return nil
	}

	parent, err := natCgroupParent(os.Getpid())
	if err == nil && !guard.IsSystemdInit() { // systemd creates a guest's cgroup
		err = os.NewSyscallError("create a control group", unix.Access(parent, unix.W_OK))
	}
	if err == nil {
		err = network.CheckNATFilterSupport(parent)
	}
	canFilterNAT.Store(err == nil)
	return err
}

func (hostNetwork) CheckNATFilterSupport() error { return CheckNATFilterSupport() }

func (hostNetwork) NATDrops(g Guard) network.Drops {
	dir, _, err := socketCgroup(g)
	if err != nil {
		return nil
	}
	return network.NATDrops(dir)
}

// socketCgroup returns the cgroup v2 that is meant for one QEMU alone. Without systemd, it may not exist yet.
func socketCgroup(g Guard) (dir string, isUnit bool, _ error) {
	pid := g.QEMUPID()
	if unit := guard.UnitCgroup(pid, g.LaunchConfig().Guest.UUID); unit != "" && isCgroup2(unit) {
		return unit, true, nil
	}

	parent, err := natCgroupParent(pid)
	return filepath.Join(parent, cgroupPrefix+strconv.Itoa(pid)), false, err
}

// natCgroupParent returns the cgroup v2 in which vmctl creates one for a process.
func natCgroupParent(pid int) (string, error) {
	limited, err := cgroupOf(pid, "cpu")
	if err == nil && limited.unified && isCgroup2(cgroupRoot) { // the resource limits use the same one
		return limited.guestParent().dir, nil
	}
	return privateCgroupMount()
}

func isCgroup2(dir string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(dir, &fs) == nil && fs.Type == unix.CGROUP2_SUPER_MAGIC
}

func joinCgroup(dir string, pid int) error {
	members, err := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
	if err == nil && !slices.Contains(strings.Fields(string(members)), strconv.Itoa(pid)) {
		err = cgroup{dir: dir}.set("cgroup.procs", pid)
	}
	if err != nil {
		return fmt.Errorf("move QEMU to the control group for its NAT: %w", err)
	}
	return nil
}

// privateCgroupMount returns a path of this process's own cgroup v2, for a host that does not use that hierarchy. The mount is in
// no mount namespace.
var privateCgroupMount = sync.OnceValues(func() (path string, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // the thread ends with its namespace
		path, err = mountOwnCgroup()
	}()
	<-done
	return path, err
})

func mountOwnCgroup() (string, error) {
	// In the first cgroup namespace, a mount would reset the hierarchy's options for the whole host.
	if err := unix.Unshare(unix.CLONE_NEWCGROUP); err != nil {
		return "", os.NewSyscallError("unshare", err)
	}
	config, err := unix.Fsopen("cgroup2", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return "", os.NewSyscallError("fsopen", err)
	}
	defer unix.Close(config)

	createErr := unix.FsconfigCreate(config)
	mount, err := unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return "", fmt.Errorf("mount cgroup2: %w", errors.Join(createErr, err))
	}
	return fmt.Sprint("/proc/self/fd/", mount), nil
}

// removeNATCgroups removes those of socketCgroup's private cgroups that are empty.
func removeNATCgroups() {
	if isCgroup2(cgroupRoot) {
		return
	}
	if parent, err := privateCgroupMount(); err == nil {
		removeStaleCgroupsIn(parent)
	}
}
