package container

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"vmctl/packaging/lab"
)

// BuildQEMUHostRootFS returns the root file system of a minimal virtualization host with systemd
// and the dependencies of the vmctl package. It also has needrestart, which Ubuntu runs after every
// upgrade.
func BuildQEMUHostRootFS(ctx context.Context, cacheDir, debianSuite string) (dir string, err error) {
	return BuildRootFS(ctx, cacheDir, debianSuite, "systemd", "systemd-sysv", "dbus", "procps", "qemu-system-x86", "qemu-utils", "seabios", "ca-certificates", "needrestart")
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
