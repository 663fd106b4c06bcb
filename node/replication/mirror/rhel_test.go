package mirror

import (
	"slices"
	"testing"

	"vmctl/vm/qmp/qmptest"
)

// TestEachWriteIsACommitOnRHEL mirrors a disk with the drivers of RHEL's QEMU, which reports no flushes. To keep the promises
// of protection, each write must be on the peer's drive when it completes, and must hold the output of a durable guest.
func TestEachWriteIsACommitOnRHEL(t *testing.T) {
	g := startLoggedGuest(t)
	g.mirror.Monitor = qmptest.RHELMonitor{Executor: g.mirror.Monitor}
	must(t, g.mirror.Start(t.Context()))
	eventually(t, "the end of the request log", func() bool { return g.owner.mustWriteThrough(0) })

	for _, command := range []string{"write -P 1 0 4k", "write -f -P 2 8k 4k", "write -z 0 4k"} {
		flushes := g.flushes.Load()
		if got := g.request(command); !slices.Contains(got, "sync") {
			t.Errorf("%s: the peer's drive saw %v", command, got)
		}
		if g.flushes.Load() == flushes {
			t.Errorf("%s did not count as a flush", command)
		}
	}

	g.expectEqualImages()
	if _, err := g.mirror.DiskWaitingForTarget(t.Context(), nil); err != nil {
		t.Errorf("the next agent would not adopt the mirror: %v", err)
	}
}
