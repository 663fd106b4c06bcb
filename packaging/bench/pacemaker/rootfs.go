package pacemaker

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"

	"vmctl/packaging/lab/container"
)

// packages lists the Debian packages installed on each host. None of their recommended packages is
// needed.
var packages = []string{
	"systemd", "systemd-sysv", "dbus", "procps", "iproute2", "qemu-system-x86", "seabios",
	"corosync", "pacemaker", "pacemaker-cli-utils", "resource-agents", "libvirt-daemon-system", "libvirt-clients",
}

// BuildRootFS returns the path of the hosts' root file system, building it if it is not cached.
func BuildRootFS(ctx context.Context, cacheDir string) (dir string, err error) {
	return container.BuildRootFS(ctx, cacheDir, container.Debian12, packages...)
}

// PackageVersions returns the versions of Pacemaker, corosync, the resource agents, libvirt and
// QEMU in a root file system.
func PackageVersions(ctx context.Context, rootFS string) (string, error) {
	out, err := exec.CommandContext(ctx, "dpkg-query", "--admindir="+filepath.Join(rootFS, "var/lib/dpkg"), "-W", "-f", "${Package} ${Version}, ",
		"pacemaker", "corosync", "resource-agents", "libvirt-daemon-system", "qemu-system-x86").Output()
	if err != nil {
		return "", fmt.Errorf("look up the versions of the Pacemaker packages: %w", err)
	}
	return strings.TrimSuffix(string(out), ", "), nil
}
