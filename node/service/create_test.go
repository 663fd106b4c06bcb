package service

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/vm"
)

func (n *testNode) createGuest(spec vm.Spec, force bool) error {
	return errorOf(n.Create(n.t.Context(), spec, force))
}

func (n *testNode) setMaintenance(on bool) {
	n.t.Helper()
	mustSucceed(n.t, n.Self.Update(func(r *cluster.LocalNodeRecord) { r.Maintenance = on }))
}

// wantGuestDirs checks the number of guest directories, including partial ones.
func (n *testNode) wantGuestDirs(count int) {
	n.t.Helper()
	if dirs, _ := os.ReadDir(filepath.Dir(n.layout("any").State)); len(dirs) != count {
		n.t.Errorf("the guest directories are %v, want %d", dirs, count)
	}
}

func TestCreateRefusals(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		id := n.mustCreate(guestSpec("web", vm.ProtectNone))
		n.addPeerGuest(guestSpec("db", vm.ProtectNone))
		for _, test := range []struct {
			change func(*vm.Spec)
			code   api.Code
			says   string
		}{
			{func(s *vm.Spec) { s.Name = "web" }, api.Conflict, "web on node a"},
			{func(s *vm.Spec) { s.Name = "db" }, api.Conflict, "db on node b"},
			{func(s *vm.Spec) { s.UUID = id }, api.Conflict, "`uuid`"},
			{func(s *vm.Spec) { s.Recovery.After = []string{"nosuch"} }, api.Usage, "nosuch"},
			{func(s *vm.Spec) { s.Recovery.Home = "c" }, api.Usage, `"c"`},
		} {
			spec := guestSpec("new", vm.ProtectNone)
			test.change(&spec)
			wantRefusal(t, n.createGuest(spec, true), test.code, test.says) // --force overrides none of these
		}
		n.wantGuestDirs(1)
	})
}

// TestCreateKeepsFailoverCapacity checks that a protected guest is refused if one node could not run
// all protected guests, and that --force leaves a trace.
func TestCreateKeepsFailoverCapacity(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.addPeerGuest(largeGuestSpec("db", vm.ProtectRestart))
		wantRefusal(t, n.createGuest(largeGuestSpec("web", vm.ProtectRestart), false), api.Unsafe, "--force")
		n.mustCreate(largeGuestSpec("unprotected", vm.ProtectNone))
		v, err := n.Create(t.Context(), largeGuestSpec("web", vm.ProtectRestart), true)
		if events := n.logged("overcommitted"); err != nil || len(v.Warnings) == 0 || len(events) != 1 {
			t.Errorf("with --force: error %v, warnings %q, events %q", err, v.Warnings, events)
		}
	})
}

// TestCreateConsidersPeer checks that a protected guest is checked against the peer's release and
// free space.
func TestCreateConsidersPeer(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		info := currentPeerInfo()
		info.BuffersOutput, info.FreeDiskBytes = false, 1<<20
		n.syncFromPeer(cluster.SyncMessage{Node: info})
		wantRefusal(t, n.createGuest(guestSpec("web", vm.ProtectFT), false), api.Conflict, "ft")
		for _, level := range []string{vm.ProtectRestart, vm.ProtectNone} {
			spec := guestSpec("web-"+level, level)
			spec.Disks = []vm.Disk{{Size: 2 * vm.MiB}}
			v, err := n.Create(t.Context(), spec, false)
			if warned := strings.Contains(strings.Join(v.Warnings, " "), "b has only"); err != nil || warned != (level != vm.ProtectNone) {
				t.Errorf("protection %s: error %v, warnings %q", level, err, v.Warnings)
			}
		}
	})
}

// TestCommandsDuringCreate checks that writing a guest's disks, which can take hours, reserves its
// name but blocks neither other guests nor maintenance.
func TestCommandsDuringCreate(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		v, err := n.GuestCommands.CreateWithDefaults(t.Context(), guestSpec("web", vm.ProtectNone), false, func(context.Context, vm.Layout) error {
			if !n.admitMu.TryLock() {
				return errors.New("no other guest can be created meanwhile")
			}
			n.admitMu.Unlock()
			wantRefusal(t, n.createGuest(guestSpec("web", vm.ProtectNone), false), api.Conflict, "being created")
			n.mustCreate(guestSpec("db", vm.ProtectNone))
			n.setMaintenance(true)
			return nil
		})
		mustSucceed(t, err)
		if !slices.ContainsFunc(v.Warnings, func(w string) bool { return strings.Contains(w, "maintenance") }) || v.Run {
			t.Errorf("the guest should run: %t; warnings %q", v.Run, v.Warnings)
		}
	})
}

// TestInterruptedCreate checks that a guest exists either completely or not at all.
func TestInterruptedCreate(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		spec, failure := guestSpec("web", vm.ProtectNone), errors.New("the image is damaged")
		if _, err := n.GuestCommands.CreateWithDefaults(t.Context(), spec, false, func(context.Context, vm.Layout) error { return failure }); !errors.Is(err, failure) {
			t.Errorf("got %v, want %v", err, failure)
		}
		n.wantGuestDirs(0)

		ctx, disconnect := context.WithCancel(t.Context())
		defer disconnect()
		mustSucceed(t, errorOf(n.GuestCommands.CreateWithDefaults(ctx, spec, false, func(context.Context, vm.Layout) error { disconnect(); return nil })))
		mustSucceed(t, n.do("web", api.Start))
	})
}

// TestUnavailableNodeTakesNoWork checks that a node in maintenance or shutting down refuses to create
// and start guests, even with --force, but still lets the user stop and remove them.
func TestUnavailableNodeTakesNoWork(t *testing.T) {
	for says, change := range map[string]func(*cluster.LocalNodeRecord){
		"maintenance off": func(r *cluster.LocalNodeRecord) { r.Maintenance = true },
		"shut down":       func(r *cluster.LocalNodeRecord) { r.Down = true },
	} {
		withNode(t, func(t *testing.T, n *testNode) {
			n.mustRun(guestSpec("web", vm.ProtectNone))
			mustSucceed(t, n.Self.Update(change))
			wantRefusal(t, n.createGuest(guestSpec("db", vm.ProtectNone), true), api.Conflict, says)
			mustSucceed(t, n.do("web", api.Stop))
			wantRefusal(t, errorOf(n.Act(t.Context(), "web", api.Start, api.LifecycleOptions{Force: true})), api.Conflict, says)
			n.wantStopped("web")
			mustSucceed(t, n.Remove(t.Context(), "web", false))
			n.wantGuestDirs(0)
		})
	}
}
