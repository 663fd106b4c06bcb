//go:build long

package node_test

import (
	"os"
	"slices"
	"testing"

	"vmctl/node/api"
)

// TestRegister checks that a guest whose node lost its database raises an alarm and can be
// registered again unchanged.
func TestRegister(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	was, disk := a.createWithData(t, "{name: web, memory: 32M, disks: [{size: 1M}], nics: [{bridge: lo}]}")
	spec, err := a.VM(ctx, "web")
	if err != nil {
		t.Fatal(err)
	}
	a = a.restartWithoutDatabase(t)
	alarm := func() bool { return slices.Contains(a.alarmKinds(t), "guest-unregistered") }
	eventually(t, "an alarm", alarm)
	if _, err := a.Create(ctx, []byte("{name: web, memory: 16M}")); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a name that is taken", errOf(a.Register(ctx, "web", api.RegisterOptions{})), api.Conflict, "--name")
	wantError(t, "another guest", errOf(a.Register(ctx, "nosuch", api.RegisterOptions{})), api.NotFound, "no files")
	v, err := a.Register(ctx, was.UUID, api.RegisterOptions{Name: "web2"})
	if err != nil || v.UUID != was.UUID || v.Name != "web2" || v.State != "stopped" || v.Owner != "a" || v.Memory != was.Memory {
		t.Fatalf("%+v, %v", v, err)
	}
	if now, err := a.VM(ctx, "web2"); err != nil || firstMAC(now) != firstMAC(spec) {
		t.Errorf("the NIC's MAC changed from %s to %s, %v", firstMAC(spec), firstMAC(now), err)
	}
	wantDiskData(t, disk)
	eventually(t, "the alarm to end", func() bool { return !alarm() })
	wantError(t, "once more", errOf(a.Register(ctx, "web2", api.RegisterOptions{})), api.Conflict, "known")
	if err := a.Remove(ctx, "web2", false); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(disk); err == nil {
		t.Error("removing a registered guest left its disk behind")
	}
}
