package e2e

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// TestRestartLevel protects only the guest's two disks, one of them qcow2. After a power cut the
// guest must boot on the peer and find every record that it wrote.
func TestRestartLevel(t *testing.T) {
	b := newBench(t, "--protection", "restart", "--disk", "size=16M,format=qcow2")
	time.Sleep(2 * time.Second)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	_, err := b.recorder.WaitOn(t.Context(), b.B.Name, cut, time.Minute)
	b.must(err)
	proof, err := b.WaitAnswer(t.Context(), 10*time.Second)
	b.must(err)
	if proof.Token == b.first.Token || proof.Boots != b.first.Boots+1 || proof.Broken {
		t.Errorf("first %+v, on b %+v", b.first, proof)
	}
	found, err := b.B.VerifyRunning(t.Context(), b.vm.UUID)
	b.must(err)
	t.Log("the guest's disks on b:", found)
	b.atRest(b.A)
	b.must(b.A.PowerOn(t.Context()))
	b.synced(b.B)
}

// TestMaintenance switches the guest over and back. The guest must lose no work, and a node in
// maintenance must refuse new guests.
func TestMaintenance(t *testing.T) {
	b := sharedBench(t, resumed)
	for round, pair := range [][2]*lab.Host{{b.A, b.B}, {b.B, b.A}} {
		from, to := pair[0], pair[1]
		v := b.synced(from)
		began := time.Now()
		out, err := from.CLI(t.Context(), "node", "maintenance", "on")
		b.must(err)
		if !strings.Contains(out, "goes on on the peer") {
			t.Errorf("round %d: %s", round, out)
		}
		stint := b.resumed(to, began)
		stints := b.recorder.Stints()
		if before := stints[len(stints)-2]; stint.From <= before.To {
			t.Errorf("round %d: work was lost or done twice: counter %d here, %d there", round, before.To, stint.From)
		} else {
			t.Logf("round %d: the guest's gap was %v, its counter went from %d to %d", round, stint.First.Sub(before.Last).Round(time.Millisecond), before.To, stint.From)
		}
		if now := b.synced(to); now.Epoch != v.Epoch+1 {
			t.Errorf("round %d: epoch %d after %d", round, now.Epoch, v.Epoch)
		}
		b.wentOn(from, to, began)
		if _, err := from.CLI(t.Context(), "vm", "create", "other"); err == nil {
			t.Error("a guest was made on a node in maintenance")
		}
		_, err = from.CLI(t.Context(), "node", "maintenance", "off")
		b.must(err)
	}
}

// expectPartialResync checks that the disks left behind by a switchover became the replica: no
// diverged disks are retained, and the resync is partial.
func (b *bench) wentOn(from, to *lab.Host, since time.Time) {
	b.t.Helper()
	events := func(h *lab.Host, kind string) (said string) {
		b.must(h.API().Events(b.t.Context(), api.EventFilter{Since: since}, func(e api.Event) error {
			if e.Kind == kind {
				said = e.Message
			}
			return nil
		}))
		return said
	}
	if said := events(from, "disks-kept"); said != "" {
		b.t.Error(said)
	}
	said := events(to, "replica-synced")
	b.t.Logf("the resync after the handover: %s", said)
	if said == "" || strings.Contains(said, "all ") {
		b.t.Errorf("the resync is not partial: %q", said)
	}
}
