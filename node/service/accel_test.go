package service

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/events/eventstest"
	"vmctl/vm"
	"vmctl/vm/host"
)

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
		c := &GuestCommands{Journal: desk.Journal, Accel: func(context.Context) host.AccelProbeResult { return test.found }}
		spec := vm.Spec{Name: "web", Accel: test.wanted}
		host, warnNoKVM := c.hostFor(t.Context(), spec)
		spec = spec.WithDefaults(host)
		if err := vm.Validate(spec, host); err == nil && spec.Accel != test.made || err != nil && (test.made != "" || !strings.Contains(err.Error(), "KVM does not work")) {
			t.Errorf("%+v: requested %q, selected %q, %v", test.found, test.wanted, spec.Accel, err)
		}
		desk.WantAlarmsAndNotifications(t, spec.Name+" "+test.wanted+", not made", nil, nil)
		warnNoKVM()
		desk.WantAlarmsAndNotifications(t, spec.Name+" "+test.wanted, nil, test.wantEvents)
	}
}
