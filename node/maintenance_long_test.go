//go:build long

package node_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// TestMaintenanceMovesStoppedGuests checks that maintenance also drains stopped guests, protected
// or not. Their home node is unchanged, and they return only on request.
func TestMaintenanceMovesStoppedGuests(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	plain, covered := a.createStoppedGuest(t, "plain", image, ""), a.createStoppedGuest(t, "covered", image, ", protection: {level: restart}")
	for _, on := range []*agent{a, b} {
		report, err := on.Maintenance(ctx, true)
		if err != nil || strings.Join(report.Moved, " ") != "covered plain" || len(report.Stay)+len(report.Stopped) != 0 ||
			report.MovedStates["plain"] != api.MovedStopped {
			t.Fatalf("%s: %+v, %v", on.config.Name, report, err)
		}
		to := map[*agent]*agent{a: b, b: a}[on]
		for _, v := range []api.VM{plain, covered} {
			to.wantDisks(t, v, image)
			if now, err := to.VM(ctx, v.Name); err != nil || now.Home != "a" {
				t.Errorf("home %s, %v", now.Home, err)
			}
		}
		on.wantNoDisks(t, plain)
		if _, err := on.Maintenance(ctx, false); err != nil {
			t.Fatal(err)
		}
	}
}

// TestMaintenanceDuringResync checks that maintenance migrates a protected guest whose replica is
// still resyncing, as happens after maintenance of the peer.
func TestMaintenanceDuringResync(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	v := a.createStoppedGuest(t, "web", newSparseImage(t, 64<<20), ", protection: {level: restart, resync_rate: 16M}")
	killQEMUOnCleanup(t, v.UUID)
	if _, err := a.Act(t.Context(), "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	if now, err := a.VM(t.Context(), "web"); err != nil || now.Replica != nil && now.Replica.State == "synced" {
		t.Fatalf("the replica is already in sync: %+v, %v", now.Replica, err)
	}
	report, err := a.Maintenance(t.Context(), true)
	if err != nil || len(report.Moved) != 1 {
		t.Errorf("%+v, %v", report, err)
	}
	eventually(t, "the guest to run there as its user wants", func() bool {
		now, err := b.VM(t.Context(), "web")
		return err == nil && now.State == string(vm.StateRunning) && now.Protection.Level == specs.ProtectRestart
	})
}

// TestReplacedHostHasNoReplicas checks that a stopped guest's disks are copied to a replacement
// host, even though the lost host had an in-sync replica.
func TestReplacedHostHasNoReplicas(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	v := a.createStoppedGuest(t, "web", image, ", protection: {level: restart}")
	killQEMUOnCleanup(t, v.UUID)
	if _, err := a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a complete replica", func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && v.Replica != nil && v.Replica.State == "synced"
	})
	if _, err := a.Act(ctx, "web", api.Kill, 0); err != nil {
		t.Fatal(err)
	}
	b.stop()
	b = startAgent(t, "b")
	if _, err := b.Join(ctx, a.addr, a.token(t)); err != nil {
		t.Fatal(err)
	}
	waitForPeers(t, a, b)
	report, err := a.Maintenance(ctx, true)
	if err != nil || len(report.Moved) != 1 {
		t.Errorf("%+v, %v", report, err)
	}
	b.wantDisks(t, v, image)
}

// TestMaintenanceLiveMigrates checks that a guest with disk-only protection is live-migrated rather
// than rebooted, and that a paused guest stays paused.
func TestMaintenanceLiveMigrates(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	t.Cleanup(func() { // otherwise a running agent keeps restarting the guests
		for _, name := range []string{"paused", "plain", "running"} {
			_, _ = b.Act(context.Background(), name, api.Kill, 0)
		}
	})
	for name, level := range map[string]string{"paused": "restart", "plain": "none", "running": "restart"} {
		v := a.createGuest(t, fmt.Sprintf("{name: %s, memory: 64M, disks: [{name: root, size: 1M}], protection: {level: %s}}", name, level))
		killQEMUOnCleanup(t, v.UUID)
		if _, err := a.Act(ctx, name, api.Start, 0); err != nil {
			t.Fatal(err)
		}
		if level == "none" {
			continue
		}
		eventually(t, "a complete replica", func() bool {
			v, err := a.VM(ctx, name)
			return err == nil && v.Replica != nil && v.Replica.State == "synced"
		})
	}
	if _, err := a.Act(ctx, "paused", api.Pause, 0); err != nil {
		t.Fatal(err)
	}
	report, err := a.Maintenance(ctx, true)
	if err != nil || strings.Join(report.Moved, " ") != "paused plain running" {
		t.Fatalf("%+v, %v", report, err)
	}
	for _, name := range []string{"paused", "running"} {
		eventually(t, name+" to be there as it was", func() bool {
			v, err := b.VM(ctx, name)
			return err == nil && v.Owner == "b" && v.State == name && v.Protection.Level == "restart"
		})
		if kinds := b.guestEventKinds(t, name); slices.Contains(kinds, "guest-started") || !slices.Contains(kinds, "guest-resumed") {
			t.Errorf("%s was booted: %v", name, kinds)
		}
	}
	// The guest named "plain" is protected only for its migration, so it must not raise an
	// "unprotected" alarm.
	kinds := slices.Concat(a.guestEventKinds(t, "plain"), b.guestEventKinds(t, "plain"))
	if slices.Contains(kinds, "unprotected") || !slices.Contains(kinds, "guest-migrated") {
		t.Errorf("events for the migration of an unprotected guest: %v", kinds)
	}
}
