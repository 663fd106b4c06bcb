package container

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"vmctl/packaging/lab"
)

// bootScript starts a container in the lab host's network namespace. Separate cgroups isolate the
// container's systemd from the test machine's. The overlay is mounted in a private mount namespace,
// so that it disappears with the container.
const bootScript = `tree=$1 state=$2 name=$3 groups=$4; shift 4
for d in $groups; do mkdir -p "$d" && echo $$ >"$d/cgroup.procs"; done
mkdir -p "$state/upper" "$state/work" "$state/root"
mount -t overlay -o "lowerdir=$tree,upperdir=$state/upper,workdir=$state/work" overlay "$state/root"
exec systemd-nspawn -q --register=no --keep-unit -D "$state/root" -M "$name" --boot --network-namespace-path="/run/netns/$name" \
	--capability=all --resolv-conf=off --timezone=off --console=pipe --bind=/dev/net/tun "$@"`

// Host is a simulated test host that runs as a container with its own root file system.
type Host struct {
	*lab.Host
	RootFS string   // read-only lower layer; see BuildRootFS
	Binds  []string // bind mounts from the test machine, in systemd-nspawn's FROM:TO syntax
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
	return errors.Join(h.PlugNetwork(ctx), h.StartCommandAsAgent(cmd))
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
