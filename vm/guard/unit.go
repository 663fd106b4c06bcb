package guard

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
)

const (
	startBound = 30 * time.Second // from the start of the guard to that of QEMU
	stopMargin = 15 * time.Second // what the guard takes on top of QEMU's stop timeout
	// An ended unit of the same guest may be remembered for a moment.
	unloadBound = 5 * time.Second
	unloadPoll  = 50 * time.Millisecond
)

// manager is the part of a systemd connection that is used.
type manager interface {
	StartTransientUnitContext(ctx context.Context, name, mode string, properties []dbus.Property, result chan<- string) (int, error)
	StopUnitContext(ctx context.Context, name, mode string, result chan<- string) (int, error)
	Close()
}

// UnitLauncher implements guard.Launcher. Its zero value is not usable: see Detect.
type UnitLauncher struct {
	dial func(context.Context) (manager, error)
}

func connect(ctx context.Context) (manager, error) { return dbus.NewWithContext(ctx) }

// detect returns a Launcher if systemd runs this host and answers on D-Bus, and
// otherwise an error that says why not: use guard.Session then.
func detect(ctx context.Context) (*UnitLauncher, error) {
	// What sd_booted(3) looks at.
	if info, err := os.Lstat("/run/systemd/system"); err != nil || !info.IsDir() {
		return nil, errors.New("systemd is not this host's init")
	}
	m, err := connect(ctx)
	if err != nil {
		return nil, fmt.Errorf("systemd does not answer on D-Bus: %w", err)
	}
	m.Close()
	return &UnitLauncher{dial: connect}, nil
}

// name is the unit of a guest: vmctl-guest-<first 8 of its uuid>.service.
func name(uuid string) string {
	return "vmctl-guest-" + uuid[:min(8, len(uuid))] + ".service"
}

// Launch implements guard.Launcher: it returns when QEMU was started. The channel
// is nil, since systemd reports a failed start by itself.
func (l *UnitLauncher) Launch(ctx context.Context, exe, config string, launch Launch) (<-chan struct{}, error) {
	name := name(launch.Guest.UUID)
	m, err := l.dial(ctx)
	if err != nil {
		return nil, fmt.Errorf("connect to systemd: %w", err)
	}
	defer m.Close()
	result := make(chan string, 1)
	if err := submit(ctx, m, name, properties(exe, config, &launch), result); err != nil {
		return nil, fmt.Errorf("start unit %s: %w", name, err)
	}
	select {
	case word := <-result:
		if word != "done" {
			return nil, fmt.Errorf("start unit %s: systemd says %q; see journalctl -u %s and %s", name, word, name, launch.LogPath)
		}
		return nil, nil
	case <-ctx.Done():
		// Nobody would renew the lease of a guest that comes up later.
		stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), unloadBound)
		defer cancel()
		_, stopErr := m.StopUnitContext(stop, name, "replace", nil)
		return nil, fmt.Errorf("start unit %s: %w", name, errors.Join(ctx.Err(), stopErr))
	}
}

// oomPreference is the only property that a guest can do without: systemd knows it from 248 on,
// and starts no unit with one that it does not know.
const oomPreference = "ManagedOOMPreference"

// submit hands the unit to systemd, again if an ended one of that name is still known, and
// without what an old systemd does not know.
func submit(ctx context.Context, m manager, name string, p []dbus.Property, result chan<- string) error {
	for end := time.Now().Add(unloadBound); ; {
		_, err := m.StartTransientUnitContext(ctx, name, "fail", p, result)
		var answer godbus.Error
		refused := errors.As(err, &answer)
		if refused && answer.Name == "org.freedesktop.DBus.Error.PropertyReadOnly" && strings.Contains(answer.Error(), oomPreference) {
			if known := slices.DeleteFunc(slices.Clone(p), func(p dbus.Property) bool { return p.Name == oomPreference }); len(known) < len(p) {
				p = known
				continue
			}
		}
		exists := refused && answer.Name == "org.freedesktop.systemd1.UnitExists"
		if !exists || time.Now().After(end) {
			return err
		}
		select {
		case <-time.After(unloadPoll):
		case <-ctx.Done():
			return errors.Join(ctx.Err(), err)
		}
	}
}

func properties(exe, config string, l *Launch) []dbus.Property {
	set := func(name string, value any) dbus.Property {
		return dbus.Property{Name: name, Value: godbus.MakeVariant(value)}
	}
	return []dbus.Property{
		dbus.PropDescription("vmctl guest " + l.Guest.Name),
		dbus.PropExecStart([]string{exe, "guard", config}, false),
		dbus.PropType("notify"),
		// What starts before is stopped after: at shutdown of the host the agent has
		// its turn before guests are ended.
		dbus.PropBefore("vmctl.service"),
		set("NotifyAccess", "main"),
		set("KillMode", "mixed"), // SIGTERM to the guard alone
		set("Delegate", false),
		set("TimeoutStartUSec", micros(startBound)),
		set("TimeoutStopUSec", micros(l.StopBound()+stopMargin)),
		// A QEMU killed for lack of memory is the guard's to report.
		set("OOMPolicy", "continue"),
		// As the agent has it.
		set(oomPreference, "omit"),
		// A guest is no part of any target: it ends with the host.
		set("IgnoreOnIsolate", true),
		set("TasksMax", uint64(math.MaxUint64)),
		set("LimitMEMLOCK", uint64(math.MaxUint64)),
		// No property names a file of the guest: SELinux may deny systemd the state directory.
		// The guard opens the log itself, and only what it prints before goes to the journal.
		// Forget the unit when it has ended, also after a failure.
		set("CollectMode", "inactive-or-failed"),
	}
}

func micros(d time.Duration) uint64 { return uint64(d.Microseconds()) }
