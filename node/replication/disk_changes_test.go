package replication

import (
	"os"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

// TestReplicaInSyncIsNeverGivenUp checks which requests a replica that is eligible for failover follows, and that it stays
// eligible without a checkpoint.
func TestReplicaInSyncIsNeverGivenUp(t *testing.T) {
	disk0, disk1 := records.DiskSize{Name: "disk0", Size: 1 << 20}, records.DiskSize{Name: "disk1", Size: 1 << 20}
	for name, test := range map[string]struct {
		request              records.OpenReplicaRequest
		isIncomplete, refuse bool
	}{
		"same disks":            {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{disk0}}},
		"larger disk":           {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{{Name: "disk0", Size: 2 << 20}}}},
		"announced disk":        {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{disk0, disk1}, Grow: true}},
		"unannounced disk":      {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{disk0, disk1}}, refuse: true},
		"smaller disk":          {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{{Name: "disk0", Size: 1 << 19}}}, refuse: true},
		"later epoch":           {request: records.OpenReplicaRequest{Epoch: 2, Disks: []records.DiskSize{disk0}}, refuse: true},
		"replica is incomplete": {request: records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{disk0}}, isIncomplete: true, refuse: true},
	} {
		t.Run(name, func(t *testing.T) {
			s, rep := newRestartReplica(t)
			statetest.SetState(s.guest, func(g *statetest.StateFields) { g.Record.Spec.Protection.Level = specs.ProtectResume })
			s.test.SetDisks(specs.Disk{Name: disk0.Name})
			if !test.isIncomplete {
				if err := rep.MarkDisksConsistent(time.Now()); err != nil {
					t.Fatal(err)
				}
			}
			if _, err := s.reconcileInSync(t.Context(), test.request); (err != nil) != test.refuse {
				t.Fatalf("the answer is %v", err)
			}
			if report := s.candidate(t.Context()); report.Ready == test.isIncomplete || report.Epoch != 1 {
				t.Errorf("the report is %+v", report)
			}
			want := test.request.Disks
			if test.refuse {
				want = []records.DiskSize{disk0}
			}
			for _, d := range want {
				if info, err := os.Stat(s.replicaDisk(d.Name)); err != nil || info.Size() != d.Size {
					t.Errorf("the image of %s lacks its %d bytes (%v)", d.Name, d.Size, err)
				}
			}
		})
	}
}

// The owner has crashed between the removal of a disk from the spec and from the replica. It now adds an empty disk of that name.
func TestLeftoverImageIsNotANewDisk(t *testing.T) {
	s, rep := newRestartReplica(t)
	s.test.SetDisks()
	if err := rep.MarkDisksConsistent(time.Now()); err != nil {
		t.Fatal(err)
	}
	if _, err := s.reconcileInSync(t.Context(), records.OpenReplicaRequest{Epoch: 1, Disks: s.local().Disks, Grow: true}); err == nil {
		t.Error("the replica stays in sync with the content of the removed disk")
	}
}
