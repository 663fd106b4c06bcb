//go:build long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha/scheduler"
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
		if err == nil && (status.Protected != protected || !strings.Contains(fmt.Sprint(status.Summary, status.Risks), fragment)) {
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

// TestUplinkFaultsThatMoveNothing reboots the switch and flaps a link. A loss that only a probe can see
// must then still move the guest.
func TestUplinkFaultsThatMoveNothing(t *testing.T) {
	s, ctx := newRedundantSite(t, "resume", "guests", func(*lab.Host) string { return "uplink-check: {br0: " + lab.SwitchAddr + "}\n" }), t.Context()
	s.must(s.A.UnplugNetwork(ctx))
	s.must(s.B.UnplugNetwork(ctx))
	s.expectAlarm(s.A, "uplink-lost", "eth0")
	s.expectAlarm(s.B, "uplink-lost", "eth0")
	s.expectWhyContains(s.A, "stays here", "has lost its uplink")
	s.must(s.B.PlugNetwork(ctx)) // the switch brings up one port long before the other
	time.Sleep(10 * time.Second)
	s.must(s.A.PlugNetwork(ctx))
	s.waitForAlarm(s.A, "uplink-lost", false)
	s.expectStillOwner(s.vm.Epoch)
	time.Sleep(scheduler.UplinkSettleTime) // the outage must not count toward the flapping

	for range 5 {
		s.must(s.A.UnplugNetwork(ctx))
		time.Sleep(time.Second)
		s.must(s.A.PlugNetwork(ctx))
		time.Sleep(2 * time.Second)
	}
	s.expectStillOwner(s.vm.Epoch)

	s.waitSynced(s.A)
	cut := time.Now()
	s.must(s.A.CutBehindSwitch(ctx, true))
	s.expectMovedWithMemory("unanswered probe", cut)
	s.expectAlarm(s.B, "uplink-lost", lab.SwitchAddr+" does not answer")
}

func TestUplinkLostWithoutCheckpointsRestart(t *testing.T) {
	testUplinkLostWithoutCheckpoints(t, "restart")
}
func TestUplinkLostWithoutCheckpointsUnprotected(t *testing.T) {
	testUplinkLostWithoutCheckpoints(t, "none")
}

// testUplinkLostWithoutCheckpoints checks that guests without checkpoints keep their memory too.
func testUplinkLostWithoutCheckpoints(t *testing.T, protection string) {
	s := newRedundantSite(t, protection, "guests", noMoreSettings)
	pulled := time.Now()
	s.must(s.A.UnplugNetwork(t.Context()))
	period, err := s.recorder.WaitForGuestRunningOn(t.Context(), s.B.Name, pulled, time.Minute)
	if s.must(err); period.BootID != s.initial.Token {
		t.Error("the guest was rebooted")
	}
	t.Logf("lost uplink: the guest ran on the peer after %v", period.FirstSeen.Sub(pulled).Round(10*time.Millisecond))
	_, err = s.B.WaitForGuestState(t.Context(), time.Minute, func(v api.VM) error {
		if v.Protection.Level != protection || v.Home != s.A.Name { // the guest keeps its home, so that it can fail back
			return fmt.Errorf("protection %s, home %s", v.Protection.Level, v.Home)
		}
		return nil
	})
	s.must(err)
}

// TestReplicationReturnsToPreferredPath also checks that both paths are cut by a power cut.
func TestReplicationReturnsToPreferredPath(t *testing.T) {
	s, ctx := newRedundantSite(t, "resume", "guests", noMoreSettings), t.Context()
	s.must(s.UnplugDirectCable(ctx))
	s.expectAlarm(s.A, "path-lost")
	_, err := s.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
	s.must(err)
	s.must(s.PlugDirectCable(ctx))
	time.Sleep(25 * time.Second)
	s.waitForEvent(s.A, "path-changed")
	_, err = s.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
	s.must(err)
	s.expectMovedWithMemory("power cut", s.powerCut(s.A))
}

func TestHeartbeatOnlyPathOfOwner(t *testing.T) { testHeartbeatOnlyPath(t, "a") }
func TestHeartbeatOnlyPathOfPeer(t *testing.T)  { testHeartbeatOnlyPath(t, "b") }

// testHeartbeatOnlyPath reserves the LAN for heartbeats on one node, which must bind both.
func testHeartbeatOnlyPath(t *testing.T, node string) {
	s := newRedundantSite(t, "restart", "guests", func(h *lab.Host) string {
		if h.Name != node {
			return ""
		}
		return "heartbeat-only: " + h.Addr + ":7440\n"
	})
	s.must(s.UnplugDirectCable(t.Context()))
	s.expectAlarm(s.A, "path-lost", "not replicated")
	time.Sleep(8 * time.Second)
	s.expectSummary(s.A, false, "replica")
	if out := s.cli(s.A, "cluster status"); !strings.Contains(out, "heartbeats only") || !strings.Contains(out, "DOWN") {
		t.Errorf("cluster status:\n%s", out)
	}
	s.must(s.PlugDirectCable(t.Context()))
	s.expectSummary(s.A, true, "")
}

func TestOwnerStorageFailsRestart(t *testing.T) { testOwnerStorageFails(t, "restart") }
func TestOwnerStorageFailsResume(t *testing.T)  { testOwnerStorageFails(t, "resume") }
func TestOwnerStorageFailsFT(t *testing.T)      { testOwnerStorageFails(t, "ft") }

// testOwnerStorageFails fails the owner's storage in every way. The guest
// must continue on the peer, and the agent on the failed storage must keep answering.
func testOwnerStorageFails(t *testing.T, protection string) {
	s := newRedundantSite(t, protection, "guests", noMoreSettings)
	for _, fault := range []faultyfs.Fault{faultyfs.IOErrors, faultyfs.Hang, faultyfs.ReadOnly, faultyfs.Vanished} {
		s.expectSummary(s.A, true, "")
		s.waitSynced(s.A)
		failed := time.Now()
		s.storage[s.A].Set(fault)
		if protection == "restart" {
			s.expectBootedOn(s.B, failed)
			t.Logf("%s: the guest had booted on the peer after %v", fault, time.Since(failed).Round(100*time.Millisecond))
			s.swap()
			s.vm.Epoch++
			s.initial.Boots++
		} else {
			s.expectMovedWithMemory(string(fault), failed)
		}
		s.expectAlarm(s.B, "disk-failed", "has failed over")
		s.expectAgentAnswers(s.B)
		s.storage[s.B].Set(faultyfs.Healthy)
		s.expectFullResync()
	}
}

// expectAgentAnswers checks that the requests for status and usage return promptly.
func (b *testbed) expectAgentAnswers(h *lab.Host) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.t.Context(), 10*time.Second)
	defer cancel()
	_, err := h.API().Status(ctx)
	b.must(err)
	_, err = h.API().Usage(ctx)
	b.must(err)
}

// TestReplicaStorageFails checks that the guest keeps running, unprotected, when the peer's storage
// fails, and that the replica is exact afterwards.
func TestReplicaStorageFails(t *testing.T) {
	s := newRedundantSite(t, "resume", "guests", noMoreSettings)
	for _, fault := range []faultyfs.Fault{faultyfs.IOErrors, faultyfs.Hang, faultyfs.ReadOnly, faultyfs.Vanished} {
		s.storage[s.B].Set(fault)
		s.expectSummary(s.A, false, "")
		s.expectAlarm(s.A, "peer-lacks", "storage of the replica")
		if fault == faultyfs.Hang {
			s.expectAlarm(s.B, "pool-unavailable", "does not answer")
		}
		status, err := s.WaitForGuestResponse(t.Context(), 10*time.Second)
		s.must(err)
		s.waitForProgress(status)
		s.expectAgentAnswers(s.B)
		s.expectStillOwner(s.vm.Epoch)
		s.storage[s.B].Set(faultyfs.Healthy)
		s.expectSummary(s.A, true, "")
		s.verifyReplica(s.A)
	}
}

// TestFailedDiskIsNotBootedFrom checks that a disk which has failed does not replace a replica that is in
// sync, even if QEMU and the agent have exited and the disk is readable again.
func TestFailedDiskIsNotBootedFrom(t *testing.T) {
	s, ctx := newRedundantSite(t, "restart", "guests", noMoreSettings), t.Context()
	s.expectSummary(s.A, true, "")
	renameBridge := func(from, to string) {
		script := fmt.Sprintf("ip link set %s down && ip link set %[1]s name %[2]s && ip link set %[2]s up", from, to)
		s.must(exec.CommandContext(ctx, "ip", "netns", "exec", s.B.NetNamespace(), "sh", "-c", script).Run())
	}
	renameBridge("br0", "br9") // the replica stays in sync, but the guest cannot run there
	s.expectAlarm(s.A, "peer-lacks", "br0")
	s.storage[s.A].Set(faultyfs.IOErrors)
	s.expectAlarm(s.A, "disk-failed", "cannot fail over")
	s.must(s.A.KillAgent())
	s.storage[s.A].Set(faultyfs.Healthy)
	s.must(s.A.StartAgent(ctx))
	s.cli(s.A, "vm kill "+lab.GuestName)
	started := time.Now()
	s.expectRefusal(s.A, "vm start "+lab.GuestName, "a disk has failed")
	renameBridge("br9", "br0")
	s.must(lab.Eventually(ctx, 30*time.Second, func() error {
		_, err := s.A.RunVmctl(ctx, "vm", "start", lab.GuestName)
		return err
	}))
	_, err := s.recorder.WaitForGuestRunningOn(ctx, s.B.Name, started, 90*time.Second)
	s.must(err)
	s.swap()
	s.expectFullResync()
}

// TestStorageFailsOnBothHosts checks that the guest waits while both copies are unusable, and continues
// on the copy that returns.
func TestStorageFailsOnBothHosts(t *testing.T) {
	s := newRedundantSite(t, "resume", "guests", noMoreSettings)
	s.storage[s.B].Set(faultyfs.IOErrors)
	s.expectSummary(s.A, false, "")
	s.storage[s.A].Set(faultyfs.ReadOnly)
	s.expectAlarm(s.A, "disk-failed", "cannot fail over")
	_, err := s.A.WaitForGuestState(t.Context(), 10*time.Second, lab.GuestInState("io-error"))
	s.must(err)
	s.storage[s.B].Set(faultyfs.Healthy)
	time.Sleep(8 * time.Second)
	if v, err := s.A.GetTestGuest(t.Context()); err != nil || v.Replica.State == "synced" || v.Replica.State == "resync" {
		t.Errorf("the failed disk is the source of a resync: %+v, %v", v.Replica, err)
	}
	s.expectStillOwner(s.vm.Epoch)
	s.storage[s.A].Set(faultyfs.Healthy)
	s.cli(s.A, "vm kill "+lab.GuestName)
	started := time.Now()
	s.cli(s.A, "vm start "+lab.GuestName)
	_, err = s.recorder.WaitForGuestRunningOn(t.Context(), s.A.Name, started, 90*time.Second)
	s.must(err)
	s.expectFullResync()
	s.waitForAlarm(s.A, "disk-failed", false)
}

func TestStateDirectoryFailsWithErrors(t *testing.T) { testStateDirectoryFails(t, faultyfs.IOErrors) }
func TestStateDirectoryFailsByHanging(t *testing.T)  { testStateDirectoryFails(t, faultyfs.Hang) }

// testStateDirectoryFails fails the storage below the agent's database too. The agent can then store
// no handover, so the end of its leases must cause the failover.
func testStateDirectoryFails(t *testing.T, fault faultyfs.Fault) {
	s := newRedundantSite(t, "resume", "", noMoreSettings)
	failed := time.Now()
	s.storage[s.A].Set(fault)
	s.expectMovedWithMemory(string(fault), failed)
}

// TestStorageFailsWhileStopped starts a guest whose storage has vanished since it was stopped.
func TestStorageFailsWhileStopped(t *testing.T) { testStorageFailsAfter(t, "vm stop") }

// A killed guest leaves its last checkpoint on the partner for some seconds. Resuming it would undo the later writes.
func TestStorageFailsAfterKill(t *testing.T) { testStorageFailsAfter(t, "vm kill") }

func testStorageFailsAfter(t *testing.T, command string) {
	s := newRedundantSite(t, "resume", "guests", noMoreSettings)
	s.cli(s.A, command+" "+lab.GuestName)
	s.storage[s.A].Set(faultyfs.Vanished)
	started := time.Now()
	s.cli(s.A, "vm start "+lab.GuestName)
	s.expectBootedOn(s.B, started)
	s.expectAlarm(s.A, "disk-failed", "has failed over")
	s.swap()
	s.expectPrediction(api.FailureDisk, api.FatePauses)
	s.storage[s.B].Set(faultyfs.Healthy)
	s.expectFullResync()
}
