package e2e

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/faultyfs"
)

// redundantSite is a lab whose nodes have a direct cable beside the LAN, and whose storage can fail.
type redundantSite struct {
	*testbed
	storage map[*lab.Host]*faultyfs.FS
}

// newRedundantSite creates a site. On each node, the faulty storage holds the given subdirectory of the
// state directory, and the agent has the given additional settings.
func newRedundantSite(t *testing.T, protection, faultyDir string, config func(*lab.Host) string) redundantSite {
	t.Helper()
	site := redundantSite{storage: map[*lab.Host]*faultyfs.FS{}}
	site.testbed = disposableTestbed(t, &labKind{flags: []string{"--protection", protection}, prepare: func(l *lab.Lab) error {
		failed := l.AddDirectCable(context.Background())
		for _, h := range []*lab.Host{l.A, l.B} {
			storage, err := faultyfs.Mount(filepath.Join(h.Dir(), "backing"), filepath.Join(h.StateDir(), faultyDir))
			if err != nil {
				return err
			}
			t.Cleanup(func() { _ = storage.Close() })
			site.storage[h] = storage
			failed = errors.Join(failed, h.AppendAgentConfig("\ndisk-timeout: 5s\n"+config(h)))
		}
		return failed
	}})
	return site
}

func noMoreSettings(*lab.Host) string { return "" }

// expectAlarm waits for an alarm, and checks that its text contains every fragment.
func (b *testbed) expectAlarm(h *lab.Host, kind string, fragments ...string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 40*time.Second, func() error {
		status, err := h.API().Status(b.t.Context())
		if err == nil && !slices.ContainsFunc(status.Node.Alarms, func(a api.Alarm) bool {
			return a.Kind == kind && !slices.ContainsFunc(fragments, func(f string) bool { return !strings.Contains(a.Text, f) })
		}) {
			err = fmt.Errorf("%s has no alarm %s with %q, but %+v", h.Name, kind, fragments, status.Node.Alarms)
		}
		return err
	}))
}

// expectSummary waits until a node's status is as given, and its summary contains fragment.
func (b *testbed) expectSummary(h *lab.Host, protected bool, fragment string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		status, err := h.API().Status(b.t.Context())
		if err == nil && (status.Protected != protected || !strings.Contains(status.Summary, fragment)) {
			err = fmt.Errorf("%s reports protected=%t: %s", h.Name, status.Protected, status.Summary)
		}
		return err
	}))
}

// expectPrediction checks the outcome that `ha what-if` predicts for a failure of the guest's owner.
func (b *testbed) expectPrediction(failure, fate string) {
	b.t.Helper()
	if out := b.cli(b.B, "ha what-if "+b.A.Name+" --failure "+failure); !strings.Contains(out, " "+fate+" ") {
		b.t.Errorf("want %q for the failure %s, got:\n%s", fate, failure, out)
	}
}

// expectStillOwner checks that the guest has not changed its owner since the given epoch.
func (b *testbed) expectStillOwner(epoch uint64) {
	b.t.Helper()
	v, err := b.A.GetTestGuest(b.t.Context())
	if b.must(err); v.Owner != b.A.Name || v.Epoch != epoch {
		b.t.Fatalf("the guest is on %s at epoch %d, want %s at epoch %d", v.Owner, v.Epoch, b.A.Name, epoch)
	}
}

// expectMovedWithMemory checks that the guest continues on B after a fault, and makes that host A.
func (b *testbed) expectMovedWithMemory(fault string, at time.Time) {
	b.t.Helper()
	period := b.expectResumed(b.B, at)
	b.t.Logf("%s: the guest ran on the peer after %v", fault, period.FirstSeen.Sub(at).Round(10*time.Millisecond))
	b.swap()
}

// expectFullResync waits until the failed disk of B is a replica again, and checks that all of it was
// compared and that it equals the guest's disk.
func (b *testbed) expectFullResync() {
	b.t.Helper()
	if r := b.waitSynced(b.A).Replica.Resync; r == nil || r.Kind != api.ResyncFull {
		b.t.Errorf("the resync of the failed disk: %+v", r)
	}
	b.verifyReplica(b.A)
}

// TestSingleFailures takes a guest through the loss of the replication link, of its uplink and of its
// disk. It must keep its memory throughout.
func TestSingleFailures(t *testing.T) {
	s, ctx := newRedundantSite(t, "resume", "guests", noMoreSettings), t.Context()
	s.expectSummary(s.A, true, "")
	s.expectPrediction(api.FailureLink, "goes-on")
	s.expectPrediction(api.FailureUplink, api.FateMigrates)
	s.expectPrediction(api.FailureDisk, "resumes")

	pulled := time.Now()
	s.must(s.UnplugDirectCable(ctx))
	s.expectAlarm(s.A, "path-lost", "(interface eth1)", "replication uses "+s.B.Addr)
	_, err := s.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
	s.must(err)
	t.Logf("lost replication link: in sync again within %v", time.Since(pulled).Round(10*time.Millisecond))
	s.expectSummary(s.A, true, "")
	s.expectStillOwner(s.vm.Epoch)
	s.must(s.PlugDirectCable(ctx))
	s.waitForAlarm(s.A, "path-lost", false)

	// Replication is still on the LAN, so this also takes its path.
	pulled = time.Now()
	s.must(s.A.UnplugNetwork(ctx))
	s.expectMovedWithMemory("lost uplink", pulled)
	s.expectAlarm(s.B, "uplink-lost", "br0", "eth0 has no carrier")
	s.expectSummary(s.A, false, "has lost its uplink")
	if _, err := s.A.RunVmctl(ctx, "migrate", lab.GuestName); err == nil || !strings.Contains(err.Error(), "would be unreachable") {
		t.Errorf("a migration to the host without an uplink: %v", err)
	}
	s.must(s.B.PlugNetwork(ctx))
	s.expectSummary(s.A, false, "has had its uplink again for less than a minute") // until then, it attracts no guest

	s.waitSynced(s.A)
	failed := time.Now()
	s.storage[s.A].Set(faultyfs.IOErrors)
	s.expectMovedWithMemory("I/O errors", failed)
	s.expectAlarm(s.B, "disk-failed", "Input/output error", "has failed over")
	s.storage[s.B].Set(faultyfs.Healthy)
	s.expectFullResync()
	s.waitForAlarm(s.B, "disk-failed", false)
}
