package replication

import (
	"testing"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// TestCopyOfAddedDisk checks that the partner keeps the copy of a new disk exactly as long as the guest may get that disk.
func TestCopyOfAddedDisk(t *testing.T) {
	disk0, data := records.DiskSize{Name: "disk0", Size: 1 << 20}, records.DiskSize{Name: "data", Size: 1 << 20}
	for _, isAdded := range []bool{true, false} {
		s, rep := newRestartReplica(t)
		s.test.SetDisks(specs.Disk{Name: disk0.Name})
		if err := rep.MarkDisksConsistent(time.Now()); err != nil {
			t.Fatal(err)
		}
		setOperations := func(list ...operation.Record) {
			statetest.SetState(s.guest, func(g *statetest.StateFields) { g.Owner, g.Epoch, g.Record.Operations = "b", 1, list })
		}
		setOperations(operation.Record{Kind: operation.AddDisk, Disk: data.Name})
		request := records.OpenReplicaRequest{Epoch: 1, Disks: []records.DiskSize{data}, Spec: s.guest.State().Record().Revision()}
		copied, err := s.openAddedDisk(t.Context(), "b", request, t.TempDir())
		if err == nil {
			err = copied.Close()
		}
		if s.discardAbandonedDisk(); err != nil || disk.IsMissing(s.replicaDisk(data.Name)) {
			t.Fatalf("there is no copy during the operation (%v)", err)
		}
		if !isAdded {
			setOperations()
			s.discardAbandonedDisk()
		}
		request.Disks, request.Grow, request.Copied = []records.DiskSize{disk0, data}, true, data.Name
		_, err = s.reconcileInSync(t.Context(), request)
		setOperations()
		if s.discardAbandonedDisk(); (err == nil) != isAdded || disk.IsMissing(s.replicaDisk(data.Name)) == isAdded {
			t.Errorf("added %t: the answer is %v, and the image is missing: %t", isAdded, err, disk.IsMissing(s.replicaDisk(data.Name)))
		}
	}
}
