package guest

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// TestIsInSync checks how each node decides that a replica is in sync. The owner uses the
// replication phase. The peer asks its lease core: the replica must be ready and not outdated, and
// the owner must be reachable.
func TestIsInSync(t *testing.T) {
	own := newTestGuest(t, "a")
	for _, phase := range []state.ReplicationPhase{state.Unreplicated, state.Resync, state.Outdated, state.Synced} {
		statetest.SetState(own, func(s *statetest.StateFields) { s.Phase = phase })
		if inSync := own.Lease.IsReplicaInSync(t.Context()); inSync != (phase == state.Synced) {
			t.Errorf("%s: %t", phase, inSync)
		}
	}
	g := newTestGuest(t, "b")
	cluster := ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone, By: "b"}
	record := ha.GuestRecord{Guest: ha.GuestID(g.ID), Epoch: 4, Rev: 1, Owner: "b", Standby: "a", Run: true, Level: ha.LevelResume, Outdated: true}
	seq := uint64(0)
	submit := func(ready bool, events ...ha.Event) { // submits the events and waits until the lease core has processed them
		for _, e := range events {
			g.host.Core.Submit(e)
		}
		for known := false; !known; {
			if err := g.host.Core.WithLeaseStateMachine(t.Context(), func(c *ha.LeaseCore) {
				known = slices.ContainsFunc(c.Status().Guests, func(k ha.GuestStatus) bool {
					return k.ReplicaResumable == ready && k.Outdated == record.Outdated
				})
			}); err != nil {
				t.Fatal(err)
			}
		}
	}
	beat := func() ha.Event {
		seq++
		return ha.Received{Message: ha.Heartbeat{From: "b", Boot: 1, Seq: seq, Cluster: cluster, Renewals: []ha.GuestRecord{record}}}
	}
	want := func(step string, inSync bool) {
		t.Helper()
		if got := g.Lease.IsReplicaInSync(t.Context()); got != inSync {
			t.Errorf("%s: whole %t", step, got)
		}
	}
	want("the owner was not heard", false)
	submit(false, beat())
	candidate := ha.StandbyReplicaReport{Guest: ha.GuestID(g.ID), Ready: true, Epoch: 4, Sequence: 9}
	submit(true, candidate)
	want("the replica is outdated", false)
	record.Outdated, record.Rev = false, 2
	submit(false, beat(), ha.StandbyReplicaReport{Guest: candidate.Guest})
	want("it is not ready", false)
	submit(true, candidate)
	want("it is complete", true)
}

// TestImageLeavesSpaceForGuests checks that the space offered for a replica image excludes what
// running guests and other replicas may still allocate.
func TestImageLeavesSpaceForGuests(t *testing.T) {
	deps := newTestDeps(t.TempDir())
	deps.RAMBudget = host.NewCheckpointRAMBudget(0)
	all, budget := NewManager(deps), deps.RAMBudget
	add := func(id string, size specs.Size, level string, change func(*statetest.StateFields)) *Guest {
		spec := specs.Spec{Name: id, Memory: size, Protection: specs.Protection{Level: level}}
		g := all.NewGuestFromRecord(id, records.Guest{Spec: spec}, records.LocalState{})
		g.Guest.SetOwner("b", 1)
		statetest.SetState(g, change)
		all.Add(g)
		return g
	}
	replica := func(s *statetest.StateFields) { s.Replica = &checkpoint.Replica{} }
	asked := add("asked", 100*specs.MiB, specs.ProtectResume, replica)
	runs := add("runs", 50*specs.MiB, specs.ProtectNone, func(s *statetest.StateFields) { s.Owner, s.Machine = "a", &state.Machine{} })
	if err := os.MkdirAll(filepath.Dir(runs.Layout.RAMPath()), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(runs.Layout.RAMPath(), make([]byte, 10*specs.MiB), 0o600); err != nil {
		t.Fatal(err)
	}
	add("other", 30*specs.MiB, specs.ProtectResume, func(s *statetest.StateFields) { s.Replica, s.ImageSize = &checkpoint.Replica{}, int64(25*specs.MiB) })
	add("disks", 1000*specs.MiB, specs.ProtectRestart, replica)
	add("stopped", 1000*specs.MiB, specs.ProtectNone, func(s *statetest.StateFields) { s.Owner = "a" })
	if got, want := all.reservedMemory(asked.ID), int64((40+5)*specs.MiB); got != want {
		t.Errorf("%d bytes are reserved, want %d", got, want)
	}
	budget.UpdateAndPickCopyToEvict(time.Now(), 7, nil)
	if got := all.SpareBytesForReplicaRAM(asked.Guest); got != 7 {
		t.Errorf("the spare memory is %d, want the host's 7", got)
	}

	budget.UpdateAndPickCopyToEvict(time.Now(), int64(48*specs.MiB), nil)
	unreserved := all.UnreservedBytes(asked.Guest)
	if unreserved != int64(3*specs.MiB) {
		t.Errorf("%d bytes are unreserved, want 3 MiB", unreserved)
	}
}
