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
	b := lastBench(t, resumed)
	b.must(b.A.ConfigureMore(fmt.Sprintf("memory-reserve: %dM\n", memoryHere(t))))
	b.must(b.B.LeaveRAM(16 << 20))
	b.restartAgent(b.A)
	b.alarm(b.A, "unprotected", false)
	b.must(b.B.Free())
	b.takenOver()
}

// TestFullMemoryDoesNotCostTheCheckpoint fails over while the peer's RAM directory is full, so that
// a QEMU would die on writing to a new page. The failover must wait for free space and then resume
// from the last checkpoint.
func TestFullMemoryDoesNotCostTheCheckpoint(t *testing.T) {
	b := sharedBench(t, resumed)
	b.synced(b.A)
	killed := b.killAgent(b.A)
	b.must(b.B.FillRAM())
	b.recorded(b.B, "recovery-starts")
	time.Sleep(3 * time.Second) // the agent keeps retrying meanwhile
	b.must(b.B.Free())
	b.resumed(b.B, killed)
	b.must(b.A.StartAgent(t.Context()))
	b.synced(b.B)
}
