//go:build long

package node_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestAutostart checks that autostart guests start in dependency order when the host boots, even if
// a user had stopped them. A restart of the agent alone starts nothing.
func TestAutostart(t *testing.T) {
	t.Parallel()
	config := newConfig(t, "a")
	config.BootID = "boot-1"
	a := runAgent(t, config)
	a.createGuest(t, "{name: db, memory: 64M, autostart: true}")
	a.createGuest(t, "{name: app, memory: 64M, autostart: true, recovery: {after: [db], priority: 9}}")
	a.createGuest(t, "{name: other, memory: 64M}")
	defer func() { // runs before the last agent is stopped
		for _, name := range []string{"app", "db", "other"} {
			_ = a.Remove(context.Background(), name, true)
		}
	}()
	restartAgent := func(boot string) {
		t.Helper()
		a.stop()
		config.BootID = boot
		a = runAgent(t, config)
	}
	wanted := func() (names []string) {
		t.Helper()
		vms, err := a.VMs(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, v := range vms {
			if v.Run {
				names = append(names, v.Name)
			}
		}
		return names
	}
	restartAgent("boot-1")
	time.Sleep(200 * time.Millisecond)
	if names := wanted(); len(names) > 0 {
		t.Errorf("an agent restart started %v", names)
	}
	if _, err := a.Maintenance(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	restartAgent("boot-2")
	time.Sleep(200 * time.Millisecond)
	if names := wanted(); len(names) > 0 {
		t.Errorf("autostart during maintenance started %v", names)
	}
	if _, err := a.Maintenance(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	eventually(t, "both to run", func() bool {
		app, err := a.VM(t.Context(), "app")
		return err == nil && app.State == "running"
	})
	if names := wanted(); !slices.Equal(names, []string{"app", "db"}) {
		t.Errorf("a host boot started %v, want app and db", names)
	}
	if db, err := a.VM(t.Context(), "db"); err != nil || db.State != "running" {
		t.Errorf("app did not wait for db, which is %s, %v", db.State, err)
	}
	if _, err := a.Act(t.Context(), "db", api.Kill, 0); err != nil {
		t.Fatal(err)
	}
	restartAgent("boot-2")
	time.Sleep(200 * time.Millisecond)
	if names := wanted(); !slices.Equal(names, []string{"app"}) {
		t.Errorf("guests set to run after the user stopped db: %v", names)
	}
}
