package container

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab"
)

// bootScript starts a container in the lab host's network namespace. Separate cgroups isolate the
// container's systemd from the test machine's. The overlay is mounted in a private mount namespace,
// so that it disappears with the container.
const bootScript = `tree=$1 state=$2 name=$3 groups=$4; shift 4
for d in $groups; do [ ! -d "$d" ] || find "$d" -depth -type d -delete || true; done # those of an earlier boot
for d in $groups; do mkdir -p "$d" && echo $$ >"$d/cgroup.procs"; done
mkdir -p "$state/upper" "$state/work" "$state/root"
mount -t overlay -o "lowerdir=$tree,upperdir=$state/upper,workdir=$state/work" overlay "$state/root"
exec systemd-nspawn -q --register=no --keep-unit -D "$state/root" -M "$name" --boot --network-namespace-path="/run/netns/$name" \
	--capability=all --system-call-filter='bpf perf_event_open pidfd_getfd' \
	--resolv-conf=off --timezone=off --console=pipe --bind=/dev/net/tun "$@"`

// Host is a simulated test host that runs as a container with its own root file system.
type Host struct {
	*lab.Host
	RootFS string   // read-only lower layer; see BuildRootFS
	Binds  []string // bind mounts from the test machine, in systemd-nspawn's FROM:TO syntax

	nspawn *exec.Cmd
}

// OverlayUpperDir returns the writable upper layer of the host's overlay file system. Add files to
// it only before Boot.
func (h *Host) OverlayUpperDir() string { return filepath.Join(h.StateDir(), "upper") }

// Boot connects the host to the test network and starts its systemd.
func (h *Host) Boot(ctx context.Context) error {
	ns := h.NetNamespace()
	args := []string{"--net=/run/netns/" + ns, "unshare", "--mount", "--propagation", "slave",
		"sh", "-ec", bootScript, "sh", h.RootFS, h.StateDir(), ns, strings.Join(cgroups(ns), " ")}
	for _, bind := range h.Binds {
		args = append(args, "--bind="+bind)
	}
	cmd := exec.Command("nsenter", args...)
	// Use pure cgroup v2, as current hosts do, whatever the test machine uses.
	cmd.Env = append(os.Environ(), "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1", "SYSTEMD_NSPAWN_LOCK=0")
	h.nspawn = cmd
	return errors.Join(os.MkdirAll(filepath.Dir(h.APISocket()), 0o755), h.PlugNetwork(ctx), h.StartCommandAsAgent(cmd))
}

// exitReboot is the exit code with which systemd-nspawn asks to be started again.
const exitReboot = 133

// CompleteReboot boots the host if it has shut down in order to reboot.
func (h *Host) CompleteReboot(ctx context.Context) error {
	select {
	case <-h.AgentExited():
		if h.nspawn.ProcessState.ExitCode() == exitReboot {
			return errors.Join(h.PowerCut(ctx), h.Boot(ctx))
		}
	default:
	}
	return nil
}

// cgroups returns the paths of the host's cgroups, one in each hierarchy that systemd uses.
func cgroups(name string) (list []string) {
	for _, top := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"} {
		if _, err := os.Stat(top + "/cgroup.procs"); err == nil {
			list = append(list, filepath.Join(top, name))
		}
	}
	return list
}

// RunCommand runs a command in the container and returns its combined output.
func (h *Host) RunCommand(ctx context.Context, argv ...string) (output string, err error) {
	pid, err := h.initPID(ctx)
	if err != nil {
		return "", err
	}
	cmd := exec.CommandContext(ctx, "nsenter", append([]string{"-t", strconv.Itoa(pid), "-a"}, argv...)...)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C.UTF-8"}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// initPID returns the PID of the container's init process in the test machine's PID namespace.
func (h *Host) initPID(ctx context.Context) (int, error) {
	list, err := h.Processes(ctx)
	if err != nil {
		return 0, err
	}
	for _, process := range list {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", process.PID))
		if err != nil {
			continue
		}
		for line := range strings.Lines(string(status)) {
			if fields := strings.Fields(line); len(fields) == 3 && fields[0] == "NSpid:" && fields[2] == "1" {
				return process.PID, nil
			}
		}
	}
	return 0, fmt.Errorf("host %s is off", h.Name)
}

// BuildQEMUHostRootFS returns the root file system of a minimal virtualization host with systemd
// and the dependencies of the vmctl package. It also has needrestart, which Ubuntu runs after every
// upgrade.
func BuildQEMUHostRootFS(ctx context.Context, cacheDir, debianSuite string) (dir string, err error) {
	return BuildRootFS(ctx, cacheDir, debianSuite,
		"systemd", "systemd-sysv", "dbus", "procps", "qemu-system-x86", "qemu-utils", "seabios", "ca-certificates", "openssh-client", "needrestart")
}

// BootTimeout is long enough for a busy test machine.
const BootTimeout = 2 * time.Minute

// BootAndInstallVmctl boots the host, installs the given vmctl package, and starts the agent as a
// systemd service. Tests reach the agent at h.APISocket(), as on a host that is not a container.
func (h *Host) BootAndInstallVmctl(ctx context.Context, debPath string) error {
	if err := h.BootBare(ctx); err != nil {
		return err
	}
	if _, err := h.InstallPackage(ctx, debPath); err != nil {
		return err
	}
	_, err := h.RunShellf(ctx, "printf 'listen: %s:7440\\naccel: tcg\\nshutdown-timeout: 15s\\n' >/etc/vmctl/vmctl.yaml; systemctl enable --now vmctl", h.Addr)
	return err
}

// BootBare boots the host without vmctl, and waits for systemd.
func (h *Host) BootBare(ctx context.Context) error {
	runtime := filepath.Dir(h.APISocket())
	h.Binds = append(h.Binds, runtime+":/run/vmctl")
	name := filepath.Join(h.OverlayUpperDir(), "etc/hostname")
	for _, dir := range []string{runtime, filepath.Dir(name)} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	if err := os.WriteFile(name, []byte(h.Name+"\n"), 0o644); err != nil {
		return err
	}
	// Mask e2scrub_reap: it scans for LVM snapshots at every boot, which is slow on a busy machine.
	scrub := filepath.Join(h.OverlayUpperDir(), "etc/systemd/system/e2scrub_reap.service")
	if err := errors.Join(os.MkdirAll(filepath.Dir(scrub), 0o755), os.Symlink("/dev/null", scrub)); err != nil {
		return err
	}
	if err := h.Boot(ctx); err != nil {
		return err
	}
	return lab.Eventually(ctx, BootTimeout, func() error {
		out, err := h.RunCommand(ctx, "systemctl", "is-active", "multi-user.target")
		if err != nil {
			err = fmt.Errorf("systemd on %s: %w: %s", h.Name, err, out)
		}
		return err
	})
}

// InstallPackage copies a package from the test machine to the host, and installs or upgrades it with
// dpkg.
func (h *Host) InstallPackage(ctx context.Context, debPath string) (output string, err error) {
	if err := h.CopyFile(ctx, debPath, "/root/vmctl.deb"); err != nil {
		return "", err
	}
	return h.RunShellf(ctx, "dpkg -i /root/vmctl.deb")
}

// CopyFile copies a file from the test machine to the running host.
func (h *Host) CopyFile(ctx context.Context, localPath, containerPath string) error {
	pid, err := h.initPID(ctx)
	if err != nil {
		return err
	}
	source, err := os.Open(localPath)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(filepath.Join("/proc", strconv.Itoa(pid), "root", containerPath))
	if err != nil {
		return err
	}
	if _, err := io.Copy(target, source); err != nil {
		_ = target.Close()
		return err
	}
	return target.Close()
}

// RunShellf formats a script with args, runs it in the container, and returns its output. The script
// stops at the first failing command; the error then includes the end of the host's journal.
func (h *Host) RunShellf(ctx context.Context, format string, args ...any) (output string, err error) {
	format = fmt.Sprintf(format, args...)
	out, err := h.RunCommand(ctx, "sh", "-ec", format)
	if err != nil {
		journal, _ := h.RunCommand(ctx, "journalctl", "--no-pager", "-n", "40")
		return out, fmt.Errorf("on %s: %s: %w: %s\n%s", h.Name, format, err, out, journal)
	}
	return out, nil
}

// Code names of Debian releases.
const (
	Debian12 = "bookworm"
	Debian13 = "trixie"
)

// BuildRootFS returns the path of a Debian root file system with the given packages, without their
// recommended packages. It builds the file system with mmdebstrap, which takes a minute or two,
// unless cacheDir already has it.
func BuildRootFS(ctx context.Context, cacheDir, debianSuite string, packages ...string) (dir string, err error) {
	if err := os.MkdirAll(cacheDir, 0o755); err != nil {
		return "", fmt.Errorf("create the root file system cache: %w", err)
	}
	lock, err := os.OpenFile(filepath.Join(cacheDir, "lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return "", fmt.Errorf("open the lock file of the root file system cache: %w", err)
	}
	defer lock.Close()
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil {
		return "", fmt.Errorf("lock the root file system cache: %w", err)
	}
	sum := sha256.Sum256([]byte(debianSuite + " " + strings.Join(packages, ",")))
	tree := filepath.Join(cacheDir, hex.EncodeToString(sum[:8]))
	if _, err := os.Stat(tree); err == nil {
		return tree, nil
	}
	partial := tree + ".half"
	if err := os.RemoveAll(partial); err != nil {
		return "", fmt.Errorf("remove a partially built root file system: %w", err)
	}
	cmd := exec.CommandContext(ctx, "mmdebstrap", "--quiet", "--variant=minbase", "--aptopt=APT::Install-Recommends false",
		"--include="+strings.Join(packages, ","), debianSuite, partial)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", errors.Join(fmt.Errorf("build the root file system with mmdebstrap: %w: %s", err, out), os.RemoveAll(partial))
	}
	return tree, os.Rename(partial, tree)
}
