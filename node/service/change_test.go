package service

import (
	"reflect"
	"testing"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/vm"
)

// set changes a guest's spec as `vm set` does.
func (n *testNode) set(name, change string, force bool) error {
	return errorOf(n.Change(n.t.Context(), name, []byte(change), force))
}

func TestChangeRefusals(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("db", vm.ProtectNone))
		web := guestSpec("web", vm.ProtectNone)
		web.Recovery.After = []string{"db"}
		n.mustCreate(web)
		before := n.show("db").Spec
		for change, says := range map[string]string{
			"name: other": "cannot change", "disks: [{size: 1M}]": "vm disk",
			"recovery: {after: [web]}": "db after web after db", "recovery: {home: c}": `"c"`,
		} {
			wantRefusal(t, n.set("db", "cpus: 2\n"+change, true), api.Usage, says)
		}
		if after := n.show("db").Spec; !reflect.DeepEqual(after, before) {
			t.Errorf("a refused change was partly applied: %+v", after)
		}
	})
}

// TestChangeOfRunningGuest checks that policies change at any time, and hardware that cannot be
// hot-plugged only while the guest is stopped.
func TestChangeOfRunningGuest(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		id := n.mustRun(guestSpec("web", vm.ProtectNone))
		mustSucceed(t, n.set("web", "recovery: {priority: 5}", false))
		wantRefusal(t, n.set("web", "cpus: 2", true), api.Conflict, "vm stop web")
		mustSucceed(t, n.do("web", api.Stop))
		mustSucceed(t, n.set("web", "cpus: 2", false))
		if spec := n.Guests.Get(id).Spec(); spec.CPUs != 2 || spec.Recovery.Priority != 5 {
			t.Errorf("the guest has %d CPUs and priority %d", spec.CPUs, spec.Recovery.Priority)
		}
	})
}

// TestProtectionReachesPeer checks that the lease protocol, which decides on failovers, gets the
// level that the user sees.
func TestProtectionReachesPeer(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		id := n.mustCreate(guestSpec("web", vm.ProtectNone))
		for _, level := range []string{vm.ProtectRestart, vm.ProtectNone} {
			mustSucceed(t, n.set("web", "protection: {level: "+level+"}", false))
			shown := n.show("web").Protection.Level
			if _, record := n.peer.status(id); shown != level || record.Level != ha.ProtectionLevel(level) {
				t.Errorf("set %s: the user sees %s, and the peer has %s", level, shown, record.Level)
			}
		}
	})
}

func TestProtectionNeedsFailoverCapacity(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustRun(largeGuestSpec("web", vm.ProtectNone))
		n.addPeerGuest(largeGuestSpec("db", vm.ProtectNone))
		wantRefusal(t, n.set("web", "protection: {level: restart}", false), api.Unsafe, "--force")
		if level := n.show("web").Protection.Level; level != vm.ProtectNone {
			t.Errorf("a refused change has set protection %s", level)
		}
	})
}

// TestChangeKeepsLeaseLevelIfTheStoreFails checks that a failed change of protection does not reach
// the lease core, which decides on failovers.
func TestChangeKeepsLeaseLevelIfTheStoreFails(t *testing.T) {
	job, host, leaseLevel := newMigrationJob(t)
	mustSucceed(t, host.DB.Close())
	old := job.guest.Spec()
	spec := old
	spec.Protection.Level = vm.ProtectRestart
	if job.Commands.applySpec(t.Context(), job.guest, old, spec) == nil {
		t.Fatal("the change succeeded without a store")
	}
	if level := leaseLevel(); level != vm.ProtectNone {
		t.Errorf("the lease core has level %s", level)
	}
}
