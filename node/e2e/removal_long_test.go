//go:build long

package e2e

import (
	"testing"
	"time"
)

// TestPackageRemoved checks that removing the package from the owner first switches the guest over
// to the peer.
func TestPackageRemoved(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.waitSynced(b.A)
	began := time.Now()
	t.Log(b.runPrerm(b.A))
	b.waitForAgentExit(b.A)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("a still has a QEMU, process %d", pid)
	}
	b.expectResumed(b.B, began)
}
