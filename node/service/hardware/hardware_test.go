package hardware

import (
	"context"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/events/eventstest"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// fixedProbe is an AcceleratorSource whose result never changes.
type fixedProbe host.AccelProbeResult

func (p fixedProbe) Latest() host.AccelProbeResult              { return host.AccelProbeResult(p) }
func (p fixedProbe) Wait(context.Context) host.AccelProbeResult { return p.Latest() }

// TestAcceleratorChoice checks that, while the KVM probe is pending, a guest gets KVM only if the
// user asked for it. Any other guest falls back to emulation, with a warning event.
func TestAcceleratorChoice(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	desk := eventstest.NewFixture(t, db)
	for _, test := range []struct {
		found        host.AccelProbeResult
		wanted, made string // the requested and the resulting accelerator; made is empty if the spec is refused
		wantEvents   []string
	}{
		{host.AccelProbeResult{Accel: host.KVM}, "", host.KVM, nil},
		{host.AccelProbeResult{Accel: host.TCG}, "auto", host.TCG, nil},
		{host.AccelProbeResult{Accel: host.TCG}, host.KVM, "", nil},
		{host.AccelProbeResult{Accel: host.TCG, Pending: true}, "", host.TCG, []string{"web/no-kvm"}},
		{host.AccelProbeResult{Accel: host.TCG, Passing: true}, "", host.TCG, []string{"web/no-kvm"}},
		{host.AccelProbeResult{Accel: host.TCG, Passing: true}, host.KVM, "", nil},
		{host.AccelProbeResult{Accel: host.TCG, Pending: true}, host.KVM, host.KVM, nil},
		{host.AccelProbeResult{Accel: host.KVM}, host.TCG, host.TCG, nil},
	} {
		s := New(service.Base{Journal: desk.Journal}, vm.Host{}, "", nil, fixedProbe(test.found), nil)
		spec := specs.Spec{Name: "web", Accel: test.wanted}
		host, warnNoKVM := s.For(t.Context(), spec)
		spec = spec.WithDefaults(host)
		err := vm.Validate(spec, host)
		if err == nil && spec.Accel != test.made || err != nil && (test.made != "" || !strings.Contains(err.Error(), "KVM does not work")) {
			t.Errorf("%+v: requested %q, selected %q, %v", test.found, test.wanted, spec.Accel, err)
		}
		desk.WantAlarmsAndNotifications(t, spec.Name+" "+test.wanted+", not made", nil, nil)
		warnNoKVM()
		desk.WantAlarmsAndNotifications(t, spec.Name+" "+test.wanted, nil, test.wantEvents)
	}
}

func TestFTWithVhostIsRefusedWithoutEBPF(t *testing.T) {
	runtime.LockOSThread() // never unlocked, so the thread ends with the test
	var none [2]unix.CapUserData
	if err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]); err != nil {
		t.Fatal(err)
	}
	spec := specs.Spec{Name: "till", Vhost: new(true), NICs: []specs.NIC{{Type: specs.NICBridge}}, Protection: specs.Protection{Level: specs.ProtectFT}}
	var s Service
	if err := s.CheckCanDivert("change", spec); err == nil || !strings.Contains(err.Error(), "cannot buffer the output of a NIC with vhost-net") {
		t.Errorf("a host that may not load eBPF programs answers: %v", err)
	}
	spec.Protection.Level = specs.ProtectResume
	if err := s.CheckCanDivert("change", spec); err != nil {
		t.Errorf("a guest without ft is refused: %v", err)
	}
}
