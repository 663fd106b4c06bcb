package guard

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"

	"vmctl/vm/disk"
	"vmctl/vm/stoporder"
	"vmctl/vm/wait"
)

const (
	unitStartTimeout = 30 * time.Second // from the guard's start until QEMU is spawned
	unitStopMargin   = 15 * time.Second // added to QEMU's stop timeout for the guard's own exit
	// systemd may take a moment to unload the guest's previous unit.
	unitUnloadTimeout      = 5 * time.Second
	unitUnloadPollInterval = 50 * time.Millisecond
)

// systemdConn is the subset of the systemd D-Bus API that SystemdLauncher uses.
type systemdConn interface {
	StartTransientUnitContext(ctx context.Context, name, mode string, properties []dbus.Property, result chan<- string) (int, error)
	StopUnitContext(ctx context.Context, name, mode string, result chan<- string) (int, error)
	Close()
}

// SystemdLauncher is a Launcher that starts guards as transient systemd units. The zero value is not
// usable; see DetectLauncher.
type SystemdLauncher struct {
	dial func(context.Context) (systemdConn, error)
}

func dialSystemd(ctx context.Context) (systemdConn, error) { return dbus.NewWithContext(ctx) }

// IsSystemdInit makes the check of sd_booted(3).
func IsSystemdInit() bool {
	info, err := os.Lstat("/run/systemd/system")
	return err == nil && info.IsDir()
}

// newSystemdLauncher returns a SystemdLauncher if systemd is the host's init and responds on D-Bus.
// Otherwise the error gives the reason, and the caller should use a SetsidLauncher.
func newSystemdLauncher(ctx context.Context) (*SystemdLauncher, error) {
	if !IsSystemdInit() {
		return nil, errors.New("systemd is not this host's init")
	}
	m, err := dialSystemd(ctx)
	if err != nil {
		return nil, fmt.Errorf("systemd does not answer on D-Bus: %w", err)
	}
	m.Close()
	return &SystemdLauncher{dial: dialSystemd}, nil
}

// unitName returns the name of a guest's unit: vmctl-guest-<first 8 characters of the
// UUID>.service.
func unitName(uuid string) string {
	return "vmctl-guest-" + uuid[:min(8, len(uuid))] + ".service"
}

// UnitCgroup returns the directory of the cgroup of a guest's QEMU, or "" unless that cgroup belongs to the guest's own unit.
func UnitCgroup(qemuPID int, uuid string) string {
	memberships, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", qemuPID))
	_, path, _ := strings.Cut("\n"+string(memberships), "\n0::")
	if path, _, _ = strings.Cut(path, "\n"); filepath.Base(path) != unitName(uuid) {
		return ""
	}
	if hybrid := filepath.Join("/sys/fs/cgroup/unified", path); !disk.IsMissing(hybrid) {
		return hybrid
	}
	return filepath.Join("/sys/fs/cgroup", path)
}

// Launch implements Launcher and returns once QEMU has been spawned. The returned channel is nil,
// because systemd itself reports a failed start.
func (l *SystemdLauncher) Launch(ctx context.Context, exe, configPath string, launch LaunchConfig) (gone <-chan struct{}, _ error) {
	name := unitName(launch.Guest.UUID)
	m, err := l.dial(ctx)
	if err != nil {
		return nil, fmt.Errorf("connect to systemd: %w", err)
	}
	defer m.Close()
	result := make(chan string, 1)
	if err := startUnit(ctx, m, name, unitProperties(exe, configPath, &launch), result); err != nil {
		return nil, fmt.Errorf("start unit %s: %w", name, err)
	}
	select {
	case jobResult := <-result:
		if jobResult != "done" {
			return nil, fmt.Errorf("start unit %s: systemd says %q; see journalctl -u %s and %s", name, jobResult, name, launch.LogPath)
		}
		return nil, nil
	case <-ctx.Done():
		// Stop the unit: nobody would renew the lease of a guest that starts later.
		stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), unitUnloadTimeout)
		defer cancel()
		_, stopErr := m.StopUnitContext(stop, name, "replace", nil)
		return nil, fmt.Errorf("start unit %s: %w", name, errors.Join(ctx.Err(), stopErr))
	}
}

// oomPreference is the only optional unit property. It requires systemd 248, and older versions
// reject a unit with an unknown property.
const oomPreference = "ManagedOOMPreference"

// startUnit asks systemd to start the unit. It retries while a previous unit of that name is still
// loaded, and drops oomPreference if systemd rejects it.
func startUnit(ctx context.Context, m systemdConn, name string, p []dbus.Property, result chan<- string) error {
	for end := time.Now().Add(unitUnloadTimeout); ; {
		_, err := m.StartTransientUnitContext(ctx, name, "fail", p, result)
		var dbusErr godbus.Error
		refused := errors.As(err, &dbusErr)
		if refused && dbusErr.Name == "org.freedesktop.DBus.Error.PropertyReadOnly" && strings.Contains(dbusErr.Error(), oomPreference) {
			if known := slices.DeleteFunc(slices.Clone(p), func(p dbus.Property) bool { return p.Name == oomPreference }); len(known) < len(p) {
				p = known
				continue
			}
		}
		exists := refused && dbusErr.Name == "org.freedesktop.systemd1.UnitExists"
		if !exists || time.Now().After(end) {
			return err
		}
		if !wait.Sleep(ctx, unitUnloadPollInterval) {
			return errors.Join(ctx.Err(), err)
		}
	}
}

func unitProperties(exe, config string, l *LaunchConfig) []dbus.Property {
	set := func(name string, value any) dbus.Property {
		return dbus.Property{Name: name, Value: godbus.MakeVariant(value)}
	}
	return []dbus.Property{
		dbus.PropDescription("vmctl guest " + l.Guest.Name),
		dbus.PropExecStart([]string{exe, "guard", config}, false),
		dbus.PropType("notify"),
		// Units stop in reverse start order, so at host shutdown the agent stops before the guests
		// are terminated.
		dbus.PropBefore(stoporder.AgentUnit),
		dbus.PropAfter(stoporder.StorageUnit),
		set("NotifyAccess", "main"),
		set("KillMode", "mixed"), // send SIGTERM only to the guard
		set("Delegate", false),
		set("TimeoutStartUSec", micros(unitStartTimeout)),
		set("TimeoutStopUSec", micros(l.effectiveStopTimeout()+unitStopMargin)),
		// The guard must survive an OOM kill of QEMU in order to report it.
		set("OOMPolicy", "continue"),
		// Exempt the unit from systemd-oomd, like the agent's unit.
		set(oomPreference, "omit"),
		// A guest belongs to no target and must survive `systemctl isolate`.
		set("IgnoreOnIsolate", true),
		set("TasksMax", uint64(math.MaxUint64)),
		set("LimitMEMLOCK", uint64(math.MaxUint64)),
		// No property refers to a file of the guest, because SELinux may deny systemd access to the
		// state directory. The guard opens the log itself, and only earlier output goes to the
		// journal.
		//
		// Unload the unit when it stops, even after a failure.
		set("CollectMode", "inactive-or-failed"),
	}
}

func micros(d time.Duration) uint64 { return uint64(d.Microseconds()) }
