package stoporder

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/coreos/go-systemd/v22/dbus"
	"github.com/coreos/go-systemd/v22/unit"
	godbus "github.com/godbus/dbus/v5"
)

const (
	// AgentUnit is the packaged service of the agent.
	AgentUnit = "vmctl.service"
	// StorageUnit stops after the agent and the guests, and before all of their storage.
	StorageUnit = "vmctl-storage.service"
)

// storageServices are the units that guests' disks can depend on, as Debian and RHEL name them.
// remote-fs.target is not among them, because a guest may serve one of the host's other mounts.
var storageServices = []string{
	"network.target", "remote-fs-pre.target", "autofs.service",
	"iscsid.service", "iscsi.service", "iscsi-shutdown.service", "open-iscsi.service", "multipathd.service",
	"blk-availability.service", "rbdmap.service", "ceph.target",
}

// ErrNoSystemd means that systemd is not this host's init.
var ErrNoSystemd = errors.New("systemd does not manage this host")

// Systemd is a connection to systemd.
type Systemd struct{ conn *dbus.Conn }

// Connect connects to systemd, for as long as ctx lasts or until Close.
func Connect(ctx context.Context) (Systemd, error) {
	if info, err := os.Lstat("/run/systemd/system"); err != nil || !info.IsDir() { // the check of sd_booted(3)
		return Systemd{}, ErrNoSystemd
	}
	conn, err := dbus.NewWithContext(ctx)
	if err != nil {
		return Systemd{}, fmt.Errorf("connect to systemd: %w", err)
	}
	return Systemd{conn}, nil
}

// Close closes the connection.
func (s Systemd) Close() { s.conn.Close() }

// unitFor returns the unit that holds a mount. A hash keeps the name within systemd's limit.
func unitFor(mountPoint string) string {
	return fmt.Sprintf("vmctl-storage-%.8x.service", sha256.Sum256([]byte(mountPoint)))
}

// Hold makes the file system at mountPoint, and the storage services, outlast the agent and the guests.
// It may be repeated.
func (s Systemd) Hold(ctx context.Context, mountPoint string) error {
	err := s.start(ctx, StorageUnit, "vmctl's use of storage services", AgentUnit, storageServices)
	if err != nil || mountPoint == "/" {
		return err
	}
	mount := unit.UnitNamePathEscape(mountPoint) + ".mount"
	after, err := s.conn.GetUnitPropertyContext(ctx, mount, "After")
	if err != nil {
		return fmt.Errorf("ask systemd about %s: %w", mount, err)
	}
	if units, _ := after.Value.Value().([]string); slices.Contains(units, AgentUnit) { // systemd would break the cycle by dropping any job
		return fmt.Errorf("%s is ordered after %s, so it stops first; remove that order unless a guest serves the mount", mount, AgentUnit)
	}
	return s.start(ctx, unitFor(mountPoint), "vmctl's use of "+mount, StorageUnit, []string{mount})
}

// Holds reports whether Hold is in effect for a mount point.
func (s Systemd) Holds(ctx context.Context, mountPoint string) (bool, error) {
	names := []string{StorageUnit}
	if mountPoint != "/" {
		names = append(names, unitFor(mountPoint))
	}
	for _, name := range names {
		state, err := s.conn.GetUnitPropertyContext(ctx, name, "ActiveState")
		if err != nil {
			return false, fmt.Errorf("ask systemd about %s: %w", name, err)
		}
		if state.Value.Value() != "active" {
			return false, nil
		}
	}
	return true, nil
}

func (s Systemd) start(ctx context.Context, name, description, before string, after []string) error {
	// In any other mode the job would wait for storage that is still starting, and guests would wait for the job.
	const mode = "ignore-dependencies"
	enable := func(name string) dbus.Property { return dbus.Property{Name: name, Value: godbus.MakeVariant(true)} }
	result := make(chan string, 1)
	_, err := s.conn.StartTransientUnitContext(ctx, name, mode, []dbus.Property{
		dbus.PropDescription(description), dbus.PropBefore(before), dbus.PropAfter(after...),
		dbus.PropType("oneshot"), dbus.PropExecStart([]string{"/bin/true"}, false), dbus.PropRemainAfterExit(true),
		enable("IgnoreOnIsolate"), enable("RefuseManualStop"),
	}, result)
	if refusal := (godbus.Error{}); errors.As(err, &refusal) && refusal.Name == "org.freedesktop.systemd1.UnitExists" {
		_, err = s.conn.StartUnitContext(ctx, name, mode, result)
	}
	if err != nil {
		return fmt.Errorf("start unit %s: %w", name, err)
	}
	select {
	case outcome := <-result:
		if outcome != "done" {
			return fmt.Errorf("start unit %s: systemd says %q; see journalctl -u %[1]s", name, outcome)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("start unit %s: %w", name, context.Cause(ctx))
	}
}
