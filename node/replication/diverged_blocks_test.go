package replication

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/undo"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

var oldSecondDisk = bytes.Repeat([]byte{7}, 16*kib)

// newDivergedOwner returns a former owner whose disks have become the replica in place, and whose
// second disk a resync has begun to overwrite. If unreplicated is set, the old disks have
// acknowledged writes that the new owner never received.
func newDivergedOwner(t *testing.T, unreplicated bool) *testSecondary {
	t.Helper()
	s := newFormerOwner(t)
	must(t, os.RemoveAll(s.divergedDir(3)))
	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	must(t, err)
	s.Close()
	if !unreplicated {
		must(t, os.WriteFile(filepath.Join(s.divergedDir(3), inSyncMarker), nil, 0o600))
	}
	must(t, undo.RemoveStamp(s.replicaDisk("d1"))) // the write below stands for replication's own
	replica, err := undo.Open(s.replicaDisk("d1"), 16*kib)
	must(t, err)
	options := undo.DivergedBlockLogOptions{Path: s.Diverged.blockLog(s.local(), "d1"), OnLogFailure: func(why error) error { return why }}
	must(t, replica.StartDivergedBlockLog(options))
	_, err = replica.WriteAt(bytes.Repeat([]byte{9}, 4*kib), 4*kib)
	must(t, errors.Join(err, replica.Close()))
	return s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (s *testSecondary) divergedOf(t *testing.T, epoch uint64) records.DivergedDisks {
	t.Helper()
	list, err := s.Diverged.List()
	must(t, err)
	for _, k := range list {
		if k.Epoch == epoch {
			return k
		}
	}
	t.Fatalf("epoch %d is not among %+v", epoch, list)
	return records.DivergedDisks{}
}

func TestAcknowledgedWritesOutliveTheirReplica(t *testing.T) {
	for name, sizes := range map[string][]records.DiskSize{"removed": diskSizes(8 * kib), "smaller": diskSizes(8*kib, 8*kib)} {
		t.Run(name, func(t *testing.T) {
			s := newDivergedOwner(t, true)
			_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: sizes})
			must(t, err)
			wantContent(t, filepath.Join(s.divergedDir(3), "d1.raw"), oldSecondDisk)
		})
	}
}

func TestRemovedReplicaMakesOtherDivergedBlocksInexact(t *testing.T) {
	s := newDivergedOwner(t, false)
	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8 * kib)})
	must(t, err)
	if k := s.divergedOf(t, 3); !k.Blocks || !k.Inexact || !disk.IsMissing(filepath.Join(k.Path, "d1.raw")) {
		t.Errorf("%+v has %v", k, dirNames(t, k.Path))
	}
}

func TestFullFileSystemStopsOnlyReplicationOverAcknowledgedWrites(t *testing.T) {
	for _, c := range []struct{ precious, resynced, stops bool }{{true, false, true}, {true, true, false}, {false, false, false}} {
		s := newDivergedOwner(t, c.precious)
		retention := s.Diverged.retention(s.local())
		if c.resynced {
			must(t, retention.OnFirstResyncDone(4*kib))
		}
		err := retention.OnLogFailure(errors.New("no space left"))
		if stops := err != nil; stops != c.stops || s.divergedOf(t, 3).Inexact == c.stops {
			t.Errorf("%+v: %v; kept: %+v", c, err, s.divergedOf(t, 3))
		}
	}
}

func TestExportDivergedOverwritesNothing(t *testing.T) {
	s := newDivergedOwner(t, true)
	if !bytes.Equal(s.exported(t, "d1"), oldSecondDisk) {
		t.Error("the export differs from the old disk")
	}
	dir := t.TempDir()
	taken := filepath.Join(dir, s.guest.Name()+"-d0-epoch-3.raw")
	must(t, os.WriteFile(taken, []byte("mine"), 0o600))
	if _, _, err := s.Diverged.Export(t.Context(), s.divergedOf(t, 3), dir, func(_, _ int64) {}); !errors.Is(err, os.ErrExist) {
		t.Errorf("the export over a file returned %v", err)
	}
	wantContent(t, taken, []byte("mine"))
}

// TestSettingDisksAsideIsRepeated checks that the next agent can preserve the diverged disks again
// if an agent dies after moving them and before recording the move. The owner may have changed its
// disks in between.
func TestSettingDisksAsideIsRepeated(t *testing.T) {
	both, first := diskSizes(8*kib, 16*kib), diskSizes(8*kib)
	for name, c := range map[string]struct {
		format      string
		inSync      bool
		interrupted []records.DiskSize
	}{
		"the replica was in sync":          {specs.FormatRaw, true, both},
		"a relocated disk is not reusable": {specs.FormatQcow2, false, both},
		"a relocated disk became reusable": {specs.FormatRaw, false, first},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := newWithRelocatedDisk(t, c.format)
			must(t, s.test.Host.DB.Update(func(tx *store.Tx) error {
				_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: 3, ReplicaComplete: c.inSync})
				return err
			}))
			request := records.OpenReplicaRequest{Epoch: 4, Disks: c.interrupted}
			must(t, s.clearForReplica(s.local(), request, false, s.reusableDisks(s.local(), request)))
			request.Disks = both
			_, err := s.prepare(t.Context(), "b", request)
			must(t, err)
			old := s.divergedOf(t, 3)
			if old.ReplicaComplete != c.inSync {
				t.Errorf("the diverged disks are %+v", old)
			}
			if must(t, s.Diverged.Remove(old, "test")); disk.IsMissing(s.replicaDisk("d1")) {
				t.Error("the replica was deleted with the diverged disks")
			}
		})
	}
}

func TestDiskThatIsNoLongerReusedLosesItsLog(t *testing.T) {
	s := newFormerOwner(t)
	must(t, os.RemoveAll(s.divergedDir(3)))
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}
	must(t, s.clearForReplica(s.local(), request, false, s.reusableDisks(s.local(), request)))
	request.Disks = diskSizes(8*kib, 8*kib)
	_, err := s.prepare(t.Context(), "b", request)
	must(t, err)
	if log := s.Diverged.blockLog(s.local(), "d1"); log != "" {
		t.Errorf("the new replica of d1 logs to %s", log)
	}
	wantContent(t, filepath.Join(s.divergedDir(3), "d1.raw"), oldSecondDisk)
}

func TestInterruptedRescueKeepsTheLogFromTheNewReplica(t *testing.T) {
	s := newDivergedOwner(t, true)
	must(t, os.Rename(s.replicaDisk("d1"), filepath.Join(s.divergedDir(3), "d1.raw")))
	if log := s.Diverged.retention(s.local()).LogPath("d1"); log != "" {
		t.Errorf("the new replica of d1 logs to %s", log)
	}
}

func TestExportOnAModifiedReplicaIsInexact(t *testing.T) {
	s := newDivergedOwner(t, true)
	s.setDamage(checkpoint.ErrImageModified)
	s.replicaMu.Lock()
	_, err := s.rebuildDamaged(t.Context(), records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	s.replicaMu.Unlock()
	must(t, err)

	files, exact, err := s.Diverged.Export(t.Context(), s.divergedOf(t, 3), t.TempDir(), func(_, _ int64) {})
	if err != nil || exact || len(files) != 2 {
		t.Errorf("the export made %v, and is exact: %v: %v", files, exact, err)
	}
}
