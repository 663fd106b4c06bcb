package replication

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

func (s *testSecondary) overwriteSecondDisk(t *testing.T) {
	t.Helper()
	replica, err := undo.Open(s.replicaDisk("d1"), 16*kib)
	must(t, err)
	must(t, replica.StartDivergedBlockLog(undo.DivergedBlockLogOptions{Path: s.Diverged.blockLog(s.local(), "d1")}))
	_, err = replica.WriteAt(make([]byte, 4*kib), 0)
	must(t, errors.Join(err, replica.Close()))
}

func TestOverwrittenReplicaOutlastsItsMove(t *testing.T) {
	s := newWithReplica(t)
	must(t, s.retainBeforeAlteration(records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), Alteration: ledger.FirstAlteration}))
	s.overwriteSecondDisk(t)
	must(t, s.Diverged.retention(s.local()).OnFirstResyncDone(4*kib))
	must(t, s.rescueBeforeRemoval(nil))
	wantContent(t, filepath.Join(s.divergedDir(ledger.FirstAlteration), "d1.raw"), oldSecondDisk)
}

// TestReturningPartnerSavesWhatAMissedAlterationOverwrites seats a former partner again, under an owner that knows of no alteration.
func TestReturningPartnerSavesWhatAMissedAlterationOverwrites(t *testing.T) {
	const alteration = ledger.FirstAlteration + 5
	for partner, isSaved := range map[string]bool{"a": true, "c": false} {
		s := newWithReplica(t)
		statetest.SetState(s.guest, func(s *statetest.StateFields) {
			s.Record.AddAlteredSeat(records.AlteredSeat{Epoch: 4, Partner: partner, Alteration: alteration})
		})
		must(t, s.retainBeforeAlteration(records.OpenReplicaRequest{Seat: 2, Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}))
		if retained := s.local().Retained; (retained != nil) != isSaved {
			t.Fatalf("node %s has missed the alteration, and node a retains %+v", partner, retained)
		}
		if !isSaved {
			continue
		}
		s.overwriteSecondDisk(t)
		files, _, err := s.Diverged.Export(t.Context(), s.divergedOf(t, alteration), t.TempDir(), func(_, _ int64) {})
		must(t, err)
		wantContent(t, files[1], bytes.Repeat([]byte{7}, 16*kib))
	}
}

func TestChangeOfPairDoesNotWaitForHangingStorage(t *testing.T) {
	s, path := newTestPrimary(t), filepath.Join(t.TempDir(), "own.qcow2")
	s.test.SetDisks(specs.Disk{Name: "d0", Path: path, Format: specs.FormatQcow2})
	must(t, os.WriteFile(path, nil, 0o600))
	s.guest.Ledger().SetDiskSizes(map[string]int64{"d0": 0})
	must(t, errors.Join(os.Rename(path, path+".away"), syscall.Mkfifo(path, 0o600)))
	writer, err := os.OpenFile(path, os.O_RDWR, 0) // a read of the image hangs until this is closed
	must(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	if err := s.AnnounceAlteration(ctx); !errors.Is(err, disk.ErrNoAnswer) {
		t.Errorf("the announcement has returned %v", err)
	}
	must(t, errors.Join(os.Rename(path+".away", path), writer.Close()))
	must(t, s.AnnounceAlteration(t.Context()))
}

// TestAlterationKeepsAnEarlierFailoversWrites removes a disk whose replica is the base of two logs.
func TestAlterationKeepsAnEarlierFailoversWrites(t *testing.T) {
	for _, isSameRequest := range []bool{false, true} {
		s, request := newDivergedOwner(t, true), records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), Alteration: ledger.FirstAlteration}
		must(t, s.Diverged.retention(s.local()).OnFirstResyncDone(4*kib))
		if !isSameRequest {
			_, err := s.prepare(t.Context(), "b", request)
			must(t, errors.Join(err, s.Diverged.retention(s.local()).OnFirstResyncDone(0)))
			if limit := s.Diverged.retentionLimit(*s.local().Retained); limit != 0 {
				t.Errorf("the logging ends after %d bytes", limit)
			}
		}
		request.Disks = diskSizes(8 * kib)
		_, err := s.prepare(t.Context(), "b", request)
		must(t, err)
		files, _, err := s.Diverged.Export(t.Context(), s.divergedOf(t, 3), t.TempDir(), func(_, _ int64) {})
		must(t, err)
		wantContent(t, files[1], oldSecondDisk)
	}
}

func TestFormerOwnerOfAlteredDisksHasTheOnlyCopy(t *testing.T) {
	for _, alterations := range [][]uint64{{ledger.FirstAlteration}, {0, ledger.FirstAlteration}} {
		s := newFormerOwner(t)
		must(t, os.RemoveAll(s.divergedDir(3)))
		must(t, s.test.Host.DB.Update(func(tx *store.Tx) error {
			_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: 3, ReplicaComplete: true})
			return err
		}))
		for _, alteration := range alterations {
			_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), Alteration: alteration})
			must(t, err)
		}
		if err := s.Diverged.retention(s.local()).OnLogFailure(errors.New("no space left")); err == nil {
			t.Errorf("after the alterations %d, the resync overwrites blocks that it cannot save", alterations)
		}
		if k := s.divergedOf(t, 3); !k.ReplicaComplete || (DivergedDiskRetentionPolicy{}).removable([]records.DivergedDisks{k}, nil, nil) != nil {
			t.Errorf("after the alterations %d, %+v may be pruned", alterations, k)
		}
	}
}

func TestReplicaSavesWhatACrashedOwnerOverwrites(t *testing.T) {
	const crash = ledger.FirstAlteration
	s := newWithReplica(t)
	for range 2 {
		_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), Crash: crash})
		must(t, err)
	}
	if retained := s.local().Retained; retained == nil || retained.Previous != nil {
		t.Fatalf("the replica retains %+v", retained)
	}

	s.Close()
	s.overwriteSecondDisk(t)
	files, isExact, err := s.Diverged.Export(t.Context(), s.divergedOf(t, crash), t.TempDir(), ignoreProgress)
	must(t, err)
	wantContent(t, files[1], oldSecondDisk)

	mayBePruned := DivergedDiskRetentionPolicy{}.removable([]records.DivergedDisks{s.divergedOf(t, crash)}, nil, nil) != nil
	if !isExact || !mayBePruned {
		t.Errorf("the export is exact: %t; the blocks may be pruned: %t", isExact, mayBePruned)
	}
	must(t, s.Diverged.retention(s.local()).OnLogFailure(errors.New("no space left")))
}

func TestFormerOwnerKeepsAnUnverifiedDevice(t *testing.T) {
	s := newFormerOwner(t)
	must(t, os.RemoveAll(s.divergedDir(3)))
	must(t, s.test.Host.DB.Update(func(tx *store.Tx) error {
		_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: 3, ReplicaComplete: true})
		return err
	}))
	s.guest.Ledger().MayBeEdited = true

	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	must(t, err)
	if s.Diverged.retention(s.local()).OnLogFailure(errors.New("no space left")) == nil {
		t.Error("the resync overwrites blocks that it cannot save")
	}
	if k := s.divergedOf(t, 3); (DivergedDiskRetentionPolicy{}).removable([]records.DivergedDisks{k}, nil, nil) != nil {
		t.Errorf("%+v may be pruned", k)
	}
}

func TestDeviceOfACrashedOwnerIsPruned(t *testing.T) {
	s := newFormerOwner(t)
	must(t, os.RemoveAll(s.divergedDir(3)))
	must(t, s.test.Host.DB.Update(func(tx *store.Tx) error {
		_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: 3, ReplicaComplete: true})
		return err
	}))
	s.guest.Ledger().MayBeEdited = true
	s.guest.Ledger().EditFollowsCrash = true

	_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)})
	must(t, err)
	list, newer := []records.DivergedDisks{s.divergedOf(t, 3)}, []records.DivergedDisks{{Epoch: 4}, {Epoch: 5}}
	if (DivergedDiskRetentionPolicy{KeepNewest: 2}).removable(list, newer, nil) == nil {
		t.Errorf("%+v outlasts two further failovers", list)
	}
}
