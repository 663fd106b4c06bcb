package service

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"vmctl/node/api"
	"vmctl/vm"
)

func TestRemoveRunningGuest(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustRun(guestSpec("web", vm.ProtectNone))
		wantRefusal(t, n.Remove(t.Context(), "web", false), api.Conflict, "vm stop web")
		if len(n.qemu.running()) != 1 {
			t.Fatal("a refused removal has stopped the guest")
		}
		mustSucceed(t, n.Remove(t.Context(), "web", true))
		if len(n.qemu.running()) != 0 {
			t.Error("the removed guest still runs")
		}
		n.wantGuestDirs(0)
		n.mustCreate(guestSpec("web", vm.ProtectNone)) // the name is free at once
	})
}

func TestRemoveWhilePeerIsLost(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("web", vm.ProtectRestart))
		n.losePeer()
		wantRefusal(t, n.Remove(t.Context(), "web", false), api.Unreachable, "--force")
		n.wantGuestDirs(1)
		report, err := n.RemoveVM(t.Context(), "web", true)
		mustSucceed(t, err)
		if !slices.ContainsFunc(report.Deleted, func(f api.RemovedGuestFile) bool { return f.Node == "b" && strings.Contains(f.What, "back") }) {
			t.Errorf("the report does not mention the deferred deletion of the replica: %+v", report)
		}
		n.wantGuestDirs(0)
	})
}

// TestUUIDReuseAfterRemoval checks that neither the peer nor the witness can mistake a new guest
// for a removed one. The new guest gets a higher epoch, or another UUID if the peer does not know
// of the removal.
func TestUUIDReuseAfterRemoval(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		spec := guestSpec("web", vm.ProtectRestart)
		spec.UUID = n.mustCreate(spec)
		mustSucceed(t, n.Remove(t.Context(), "web", false))
		synctest.Wait()
		n.mustCreate(spec)
		if v := n.show("web"); v.UUID != spec.UUID || v.Epoch <= 2 { // the peer may have used epoch 2
			t.Errorf("the guest has UUID %s and epoch %d, want %s and more than 2", v.UUID, v.Epoch, spec.UUID)
		}

		n.losePeer()
		mustSucceed(t, n.Remove(t.Context(), "web", true))
		v, err := n.Create(t.Context(), spec, false)
		if err != nil || v.UUID == spec.UUID || !strings.Contains(strings.Join(v.Warnings, " "), v.UUID) {
			t.Errorf("the guest has UUID %s and the warnings %q (%v), want a new UUID and a warning", v.UUID, v.Warnings, err)
		}
	})
}
