package replication

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/undo"
	"vmctl/node/state/statetest"
	"vmctl/store/durable"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// undoLogs returns the paths of the replica's undo logs.
func (s *testSecondary) undoLogs(t *testing.T) []string {
	t.Helper()
	logs, err := filepath.Glob(filepath.Join(s.guest.Layout.DisksDir(), "*.undo"))
	if err != nil {
		t.Fatal(err)
	}
	return logs
}

// TestUndoLogsDeletedAfterFailover checks that the undo logs are deleted as soon as the failover is
// complete, and not before.
func TestUndoLogsDeletedAfterFailover(t *testing.T) {
	s := newWithReplica(t)
	s.test.SetDisks(specs.Disk{Name: "d0", Format: specs.FormatQcow2}, specs.Disk{Name: "d1", Format: specs.FormatRaw})
	if _, err := s.open(t.Context()); err != nil {
		t.Fatal(err)
	}
	failover := ha.TakeOver{Guest: ha.GuestID(s.guest.ID), Epoch: 5}
	s.guest.TakeOver(failover)
	s.OnBecameOwner()
	s.discardUndo()
	if logs := s.undoLogs(t); len(logs) != 2 {
		t.Errorf("a replica that is about to be resumed has %v", logs)
	}
	if _, err := s.Promote(t.Context(), failover, StayStopped); err != nil {
		t.Fatal(err)
	}
	if logs := s.undoLogs(t); len(logs) != 0 {
		t.Errorf("after the failover the guest has the undo logs %v", logs)
	}
	// The undo logs are also deleted for a running guest, and for a guest that a previous agent
	// promoted.
	for name, end := range map[string]func(){"runs": func() { s.CleanUpAfterFailover(t.Context()) }, "is found": s.OnBecameOwner} {
		for _, d := range []string{"d0", "d1"} {
			if err := os.Mkdir(s.replicaDisk(d)+".undo", 0o700); err != nil {
				t.Fatal(err)
			}
		}
		if end(); len(s.undoLogs(t)) != 0 {
			t.Errorf("a guest that %s has %v", name, s.undoLogs(t))
		}
	}
	// The undo logs stay once the same disks are a replica again.
	statetest.SetState(s.guest, func(s *statetest.StateFields) { s.Owner, s.Epoch = "b", 6 })
	if _, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 6, Disks: diskSizes(8*kib, 16*kib)}); err != nil {
		t.Fatal(err)
	}
	if s.CleanUpAfterFailover(t.Context()); len(s.undoLogs(t)) != 2 {
		t.Errorf("a replica has %v", s.undoLogs(t))
	}
}

// TestDisksSetBackOnlyIfWritesAreLost promotes a replica during a resync. That of a held guest has lost nothing.
func TestDisksSetBackOnlyIfWritesAreLost(t *testing.T) {
	for _, hasAllWrites := range []bool{false, true} {
		s, _ := newRestartReplica(t)
		s.Close()
		path := s.replicaDisk("disk0")
		image, err := undo.OpenWithLogAt(durable.FileSystem{}, path, path, 1<<20)
		if err != nil {
			t.Fatal(err)
		}
		identity, err := mirror.OpenReplicaStateFile(durable.FileSystem{}, filepath.Join(s.replicaDir(), "identity"), (boottime.Boot{}).ID(), []string{path})
		if err == nil {
			err = errors.Join(image.PreservePreResyncContent(), identity.SetPreResyncContentPreserved(time.Now()), image.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.PrepareStoppedTakeover(t.Context()); err != nil {
			t.Errorf("a stopped guest cannot be taken over during its resync: %v", err)
		}
		failover := ha.TakeOver{Guest: ha.GuestID(s.guest.ID), Epoch: 2, HasAllWrites: hasAllWrites}
		s.guest.TakeOver(failover)
		if _, err := s.Promote(t.Context(), failover, StayStopped); err != nil {
			t.Fatal(err)
		}
		d, kept := s.test.EventFixture, s.local().Takeover.Kept
		if d.Journal.Flush(); slices.Contains(d.Notified, "web/disks-set-back") == hasAllWrites || (kept == records.KeptAll) != hasAllWrites {
			t.Errorf("with all writes %t: notified %q, and kept %q", hasAllWrites, d.Notified, kept)
		}
	}
}
