package e2e

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// expectTracking checks that dirty pages are tracked by the given method and that no write was
// missed. Neither the agent's audit of all guest memory nor a comparison with the replica may find
// a wrong page.
func (b *testbed) expectTracking(on *lab.Host, method string) {
	b.t.Helper()
	b.waitSynced(on)
	lines := strings.Split(strings.TrimSpace(b.cli(on, "--output json vm verify "+lab.GuestName)), "\n")
	var found api.ReplicaVerification
	b.must(json.Unmarshal([]byte(lines[len(lines)-1]), &found))
	if found.State != api.VerifyEqual || found.MemoryComparedBytes < 16<<20 {
		b.t.Errorf("verified: %+v", found)
	}
	if p := b.waitSynced(on).Protection; !strings.HasPrefix(p.DirtyTracking, method) {
		b.t.Errorf("the dirty tracking method is %q: %s", p.DirtyTracking, p.DirtyTrackingReason)
	}
}

// restartAgent kills and restarts a host's agent, and waits until the new agent has adopted the
// guest and taken a checkpoint.
func (b *testbed) restartAgent(h *lab.Host) {
	b.t.Helper()
	killed := b.killAgent(h)
	b.must(h.StartAgent(b.t.Context()))
	_, err := h.WaitForGuestState(b.t.Context(), time.Minute, lab.ReplicaSyncedSince(killed))
	b.must(err)
}

// TestDirtyTracking checks that tracking survives an agent restart, so that the new agent sends
// only changed pages.
func TestDirtyTracking(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.expectTracking(b.A, "uffd")
	image := func() string {
		paths, _ := filepath.Glob(b.B.GuestRAMDir() + "/*.ram")
		return strings.Join(paths, " ")
	}
	before := image()
	b.restartAgent(b.A)
	if b.expectTracking(b.A, "uffd"); image() != before {
		t.Errorf("the replica received a new full image: %s, previously %s", image(), before)
	}
}
