//go:build long

package e2e

import (
	"fmt"
	"testing"
	"time"
)

// TestTooLittleMemory checks that an owner without spare memory still protects its guest, and that
// an agent restart needs no space for a second RAM image on the peer.
func TestTooLittleMemory(t *testing.T) {
	b := disposableTestbed(t, resumeLab)
	b.must(b.A.AppendAgentConfig(fmt.Sprintf("memory-reserve: %dM\n", totalMemoryMiB(t))))
	b.must(b.B.FillGuestRAMDirExcept(16 << 20))
	b.restartAgent(b.A)
	b.waitForAlarm(b.A, "unprotected", false)
	b.must(b.B.RemoveFillerFiles())
	b.expectFailover()
}

// TestFullMemoryDoesNotCostTheCheckpoint fails over while the peer's RAM directory is full, so that
// a QEMU would die on writing to a new page. The failover must wait for free space and then resume
// from the last checkpoint.
func TestFullMemoryDoesNotCostTheCheckpoint(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.waitSynced(b.A)
	killed := b.killAgent(b.A)
	b.must(b.B.FillGuestRAMDir())
	b.waitForEvent(b.B, "recovery-starts")
	time.Sleep(3 * time.Second) // the agent keeps retrying meanwhile
	b.must(b.B.RemoveFillerFiles())
	b.expectResumed(b.B, killed)
	b.must(b.A.StartAgent(t.Context()))
	b.waitSynced(b.B)
}
