package guard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"

	"vmctl/store/bubbletest"
)

// fakeSystemd is a fake systemdConn.
type fakeSystemd struct {
	answers []error // successive results of StartTransientUnit; nil starts a job
	result  string  // the job's result; if empty, the job never finishes
	calls   []string
	closed  bool
	unit    []dbus.Property
}

func (f *fakeSystemd) StartTransientUnitContext(_ context.Context, name, mode string, p []dbus.Property, result chan<- string) (int, error) {
	f.calls = append(f.calls, "start "+name+" "+mode)
	f.unit = p
	err := f.answers[0]
	f.answers = f.answers[1:]
	if err == nil && f.result != "" {
		result <- f.result
	}
	return 1, err
}

func (f *fakeSystemd) StopUnitContext(_ context.Context, name, mode string, _ chan<- string) (int, error) {
	f.calls = append(f.calls, "stop "+name+" "+mode)
	return 1, nil
}

func (f *fakeSystemd) Close() { f.closed = true }

var sampleLaunch = LaunchConfig{
	Guest:   GuestIdentity{Name: "web", UUID: "8f2e7f70-0000-4000-8000-000000000001"},
	LogPath: "/log/qemu.log", StopTimeout: 30 * time.Second,
}

func TestUnitLauncher(t *testing.T) {
	exists := godbus.Error{Name: "org.freedesktop.systemd1.UnitExists"}
	const start, stop = "start vmctl-guest-8f2e7f70.service fail", "stop vmctl-guest-8f2e7f70.service replace"
	for _, c := range []struct {
		name     string
		answers  []error
		result   string
		calls    []string
		wantText string // expected substring of the error; empty for success
	}{
		{"started", []error{nil}, "done", []string{start}, ""},
		{"guard failed", []error{nil}, "failed", []string{start}, "/log/qemu.log"},
		{"old unit goes", []error{exists, exists, nil}, "done", []string{start, start, start}, ""},
		{"old unit stays", slices.Repeat([]error{exists}, 1000), "done", nil, "UnitExists"},
		{"refused", []error{errors.New("no such property")}, "", []string{start}, "no such property"},
		{"never ready", []error{nil}, "", []string{start, stop}, "deadline exceeded"},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				f := &fakeSystemd{answers: c.answers, result: c.result}
				l := &SystemdLauncher{dial: func(context.Context) (systemdConn, error) { return f, nil }}
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				_, err := l.Launch(ctx, "/usr/bin/vmctl", "/run/g.json", sampleLaunch)
				if (err == nil) != (c.wantText == "") || err != nil && !strings.Contains(err.Error(), c.wantText) {
					t.Errorf("error %v, want %q", err, c.wantText)
				}
				if c.calls != nil && !slices.Equal(f.calls, c.calls) {
					t.Errorf("calls %q, want %q", f.calls, c.calls)
				}
				if !f.closed {
					t.Error("the connection was left open")
				}
			})
		})
	}
}

// If an old systemd rejects ManagedOOMPreference, the unit starts without it. Any other rejection
// is an error.
func TestOldSystemd(t *testing.T) {
	refuse := func(name string) error {
		return godbus.Error{Name: "org.freedesktop.DBus.Error.PropertyReadOnly", Body: []any{"Cannot set property " + name + ", or unknown property."}}
	}
	// The rejected unit stays loaded for a moment.
	exists := godbus.Error{Name: "org.freedesktop.systemd1.UnitExists"}
	f := &fakeSystemd{answers: []error{refuse("ManagedOOMPreference"), exists, nil}, result: "done"}
	l := &SystemdLauncher{dial: func(context.Context) (systemdConn, error) { return f, nil }}
	if _, err := l.Launch(t.Context(), "/usr/bin/vmctl", "/run/g.json", sampleLaunch); err != nil {
		t.Fatal(err)
	}
	all := unitProperties("/usr/bin/vmctl", "/run/g.json", &sampleLaunch)
	if len(f.unit) != len(all)-1 || slices.ContainsFunc(f.unit, func(p dbus.Property) bool { return p.Name == "ManagedOOMPreference" }) {
		t.Errorf("started with %d of %d properties: %v", len(f.unit), len(all), f.unit)
	}
	for _, answers := range [][]error{{refuse("KillMode")}, {refuse("ManagedOOMPreference"), refuse("ManagedOOMPreference")}} {
		f.answers = answers
		if _, err := l.Launch(t.Context(), "/usr/bin/vmctl", "/run/g.json", sampleLaunch); err == nil || len(f.answers) > 0 {
			t.Errorf("%v: got %v", answers, err)
		}
	}
}

func TestUnitProperties(t *testing.T) {
	got := map[string]string{}
	for _, p := range unitProperties("/usr/bin/vmctl", "/run/g.json", &sampleLaunch) {
		got[p.Name] = fmt.Sprint(p.Value.Value())
	}
	for name, want := range map[string]string{
		"Type": "notify", "KillMode": "mixed", "Delegate": "false", "OOMPolicy": "continue",
		"TimeoutStopUSec": "45000000",
		"CollectMode":     "inactive-or-failed", "ManagedOOMPreference": "omit", "IgnoreOnIsolate": "true",
	} {
		if got[name] != want {
			t.Errorf("%s is %s, want %s", name, got[name], want)
		}
	}
	for name, value := range got {
		if strings.Contains(value, sampleLaunch.LogPath) {
			t.Errorf("%s makes systemd open the guest's log, which SELinux may deny", name)
		}
	}
	if !strings.Contains(got["ExecStart"], `[/usr/bin/vmctl guard /run/g.json]`) {
		t.Errorf("ExecStart is %s", got["ExecStart"])
	}
}
