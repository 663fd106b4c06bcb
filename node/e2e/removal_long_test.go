//go:build long

package e2e

import (
	"testing"
	"time"
)

// TestPackageRemoved checks that removing the package from the owner first switches the guest over
// to the peer.
func TestPackageRemoved(t *testing.T) {
	b := sharedBench(t, resumed)
	b.synced(b.A)
	began := time.Now()
	t.Log(b.remove(b.A))
	b.ended(b.A)
	if pid := b.A.QEMU(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("a still has a QEMU, process %d", pid)
	}
	b.resumed(b.B, began)
}
