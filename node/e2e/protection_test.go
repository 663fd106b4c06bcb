package e2e

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestRestartLevel protects only the guest's two disks, one of them qcow2. After a power cut the
// guest must boot on the peer and find every record that it wrote.
func TestRestartLevel(t *testing.T) {
	b := newTestbed(t, "--protection", "restart", "--disk", "size=16M,format=qcow2")
	time.Sleep(2 * time.Second)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	_, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, cut, time.Minute)
	b.must(err)
	status, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if status.Token == b.initial.Token || status.Boots != b.initial.Boots+1 || status.Broken {
		t.Errorf("first %+v, on b %+v", b.initial, status)
	}
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Log("the guest's disks on b:", found)
	b.verifyDisksAtRest(b.A)
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
}

// TestMaintenance switches the guest over and back. The guest must lose no work, and a node in
// maintenance must refuse new guests.
func TestMaintenance(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	for round, pair := range [][2]*lab.Host{{b.A, b.B}, {b.B, b.A}} {
		from, to := pair[0], pair[1]
		v := b.waitSynced(from)
		began := time.Now()
		out, err := from.RunVmctl(t.Context(), "node", "maintenance", "on")
		b.must(err)
		if !strings.Contains(out, "continues on the peer") {
			t.Errorf("round %d: %s", round, out)
		}
		runPeriod := b.expectResumed(to, began)
		runPeriods := b.recorder.GuestRunPeriods()
		if before := runPeriods[len(runPeriods)-2]; runPeriod.FirstStep <= before.LastStep {
			t.Errorf("round %d: work was lost or repeated: counter %d on the source, %d on the destination", round, before.LastStep, runPeriod.FirstStep)
		} else {
			t.Logf("round %d: downtime %v, the counter went from %d to %d", round, runPeriod.FirstSeen.Sub(before.LastSeen).Round(time.Millisecond), before.LastStep, runPeriod.FirstStep)
		}
		if now := b.waitSynced(to); now.Epoch != v.Epoch+1 {
			t.Errorf("round %d: epoch %d after %d", round, now.Epoch, v.Epoch)
		}
		b.expectPartialResync(from, to, began)
		if _, err := from.RunVmctl(t.Context(), "vm", "create", "other"); err == nil {
			t.Error("a guest was created on a node in maintenance")
		}
		_, err = from.RunVmctl(t.Context(), "node", "maintenance", "off")
		b.must(err)
	}
}

// expectPartialResync checks that the disks left behind by a switchover became the replica: no
// diverged disks are retained, and the resync is partial.
func (b *testbed) expectPartialResync(from, to *lab.Host, since time.Time) {
	b.t.Helper()
	lastMessage := func(h *lab.Host, kind string) (text string) {
		b.must(h.API().Events(b.t.Context(), api.EventFilter{Since: since}, func(e api.Event) error {
			if e.Kind == kind {
				text = e.Message
			}
			return nil
		}))
		return text
	}
	if text := lastMessage(from, "disks-kept"); text != "" {
		b.t.Error(text)
	}
	text := lastMessage(to, "replica-synced")
	b.t.Logf("the resync after the switchover: %s", text)
	if text == "" || strings.Contains(text, "all ") {
		b.t.Errorf("the resync is not partial: %q", text)
	}
}
