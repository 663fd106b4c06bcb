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
func TestMadeForTheAccelerator(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	desk := eventstest.NewDesk(t, db)
	for _, test := range []struct {
		found        host.Result
		wanted, made string // made is empty if the spec is refused
		told         []string
	}{
		{host.Result{Accel: host.KVM}, "", host.KVM, nil},
		{host.Result{Accel: host.TCG}, "auto", host.TCG, nil},
		{host.Result{Accel: host.TCG}, host.KVM, "", nil},
		{host.Result{Accel: host.TCG, Pending: true}, "", host.TCG, []string{"web/no-kvm"}},
		{host.Result{Accel: host.TCG, Passing: true}, "", host.TCG, []string{"web/no-kvm"}},
		{host.Result{Accel: host.TCG, Passing: true}, host.KVM, "", nil},
		{host.Result{Accel: host.TCG, Pending: true}, host.KVM, host.KVM, nil},
		{host.Result{Accel: host.KVM}, host.TCG, host.TCG, nil},
	} {
		c := &Commands{Journal: desk.Journal, Accel: func(context.Context) host.Result { return test.found }}
		spec := vm.Spec{Name: "web", Accel: test.wanted}
		host, tell := c.hostFor(t.Context(), spec)
		spec = spec.Defaults(host)
		if err := spec.Validate(host); err == nil && spec.Accel != test.made || err != nil && (test.made != "" || !strings.Contains(err.Error(), "KVM does not work")) {
			t.Errorf("%+v: wanted %q, made for %q, %v", test.found, test.wanted, spec.Accel, err)
		}
		desk.Want(t, spec.Name+" "+test.wanted+", not made", nil, nil)
		tell()
		desk.Want(t, spec.Name+" "+test.wanted, nil, test.told)
	}
}
