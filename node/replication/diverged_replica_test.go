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
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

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
		replica, err := undo.Open(s.replicaDisk("d1"), 16*kib)
		must(t, err)
		must(t, replica.StartDivergedBlockLog(undo.DivergedBlockLogOptions{Path: s.Diverged.blockLog(s.local(), "d1")}))
		_, err = replica.WriteAt(make([]byte, 4*kib), 0)
		must(t, errors.Join(err, replica.Close()))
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
