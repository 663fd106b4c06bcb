package replication

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/store/bubbletest"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func ignoreProgress(_, _ int64) {}

// newWithOnlyCopy returns a former owner whose resync has moved acknowledged writes into its logs.
func newWithOnlyCopy(t *testing.T) *testSecondary {
	t.Helper()
	s := newDivergedOwner(t, true)
	must(t, s.Diverged.retention(s.local()).OnFirstResyncDone(4*kib))
	return s
}

func (s *testSecondary) wantExactExport(t *testing.T) {
	t.Helper()
	files, isExact, err := s.Diverged.Export(t.Context(), s.divergedOf(t, 3), t.TempDir(), ignoreProgress)
	if err != nil || !isExact || len(files) != 2 {
		t.Fatalf("the export has the files %q, and is exact: %t: %v", files, isExact, err)
	}
	wantContent(t, files[1], oldSecondDisk)
}

// runGuestHere writes to the replica as a guest does, which logs nothing.
func (s *testSecondary) runGuestHere(t *testing.T) {
	t.Helper()
	must(t, s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = nil }))
	must(t, os.WriteFile(s.replicaDisk("d1"), make([]byte, 16*kib), 0o600))
}

func TestWholeImagesFromAModifiedReplicaAreInexact(t *testing.T) {
	s := newWithOnlyCopy(t)
	must(t, s.Diverged.noteModifiedBase())
	must(t, s.Diverged.MakeWhole(t.Context(), ignoreProgress))

	if kept := s.divergedOf(t, 3); kept.Blocks || !kept.Inexact {
		t.Errorf("%+v", kept)
	}
}

func TestOnlyCopyOutlastsAPromotion(t *testing.T) {
	s := newWithOnlyCopy(t)
	must(t, s.Diverged.makeWholeBeforePromotion(t.Context()))
	s.runGuestHere(t)

	diverged := s.divergedOf(t, 3)
	if diverged.Blocks || diverged.Inexact || s.Diverged.AwaitsWholeImages() {
		t.Errorf("the diverged disks are %+v", diverged)
	}
	s.wantExactExport(t)
}

func TestOnlyCopyOutlastsLaterWritesAndAPowerCut(t *testing.T) {
	for _, isOnlyCopy := range []bool{true, false} {
		s := newDivergedOwner(t, isOnlyCopy)
		must(t, s.Diverged.retention(s.local()).OnFirstResyncDone(4*kib))

		retention := s.Diverged.retention(s.local())
		isSyncedForEver := retention.Limit() == 0 && s.local().Retained.BootID == ""
		if isSyncedForEver != isOnlyCopy {
			t.Errorf("only copy %t: each block is synced: %t", isOnlyCopy, isSyncedForEver)
		}
		if isOnlyCopy {
			s.wantExactExport(t)
		}
	}
}

func TestOtherDivergedBlocksAreNotCopied(t *testing.T) {
	s := newDivergedOwner(t, false)
	must(t, s.Diverged.MakeWhole(t.Context(), ignoreProgress))
	if diverged := s.divergedOf(t, 3); !diverged.Blocks || HasWholeImages(diverged) {
		t.Errorf("the diverged disks are %+v", diverged)
	}
}

func TestInterruptedCopyOfDivergedDisksIsRepeated(t *testing.T) {
	interruptions := map[string]func(s *testSecondary){
		"cancelled": func(s *testSecondary) {
			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			if s.Diverged.MakeWhole(ctx, ignoreProgress) == nil {
				t.Error("the copy has ignored its context")
			}
		},
		"power cut in the copy": func(s *testSecondary) {
			must(t, os.WriteFile(filepath.Join(s.divergedDir(3), "d1"+wholeSuffix), []byte("torn"), 0o600))
		},
		"power cut between the disks": func(s *testSecondary) {
			must(t, s.Diverged.buildWholeImage(t.Context(), []uint64{3}, "d0", ignoreProgress))
			must(t, os.Remove(filepath.Join(s.divergedDir(3), "d0"+divergedSuffix)))
		},
	}
	for name, interrupt := range interruptions {
		t.Log(name)
		s := newWithOnlyCopy(t)
		interrupt(s)
		s.wantExactExport(t)

		must(t, s.Diverged.MakeWhole(t.Context(), ignoreProgress))
		s.runGuestHere(t)
		s.wantExactExport(t)
	}
}

func TestWholeImageStaysInItsDisksPool(t *testing.T) {
	s, pool := newWithOnlyCopy(t), t.TempDir()
	moved := filepath.Join(pool, "d1.raw")
	must(t, os.Rename(s.replicaDisk("d1"), moved))
	must(t, s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Relocated = []records.RelocatedDisk{{Name: "d1", Path: moved, Format: "raw"}}
	}))

	must(t, s.Diverged.MakeWhole(t.Context(), ignoreProgress))
	s.wantExactExport(t)
	made, _ := os.ReadDir(pool)

	must(t, s.Diverged.Remove(s.divergedOf(t, 3), "by the user"))
	left, _ := os.ReadDir(pool)
	if len(left) != len(made)-1 {
		t.Errorf("the pool has %v, and after the removal %v", made, left)
	}
}

func TestWholeImageYieldsToOtherWriters(t *testing.T) {
	needtest.Root(t)
	s, pool := newWithOnlyCopy(t), t.TempDir()
	must(t, syscall.Mount("none", pool, "tmpfs", 0, "size=4m"))
	defer func() { _ = syscall.Unmount(pool, syscall.MNT_DETACH) }()

	moved := filepath.Join(pool, "d1.raw")
	content, err := os.ReadFile(s.replicaDisk("d1"))
	must(t, err)
	must(t, os.WriteFile(moved, content, 0o600))
	must(t, s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Relocated = []records.RelocatedDisk{{Name: "d1", Path: moved, Format: "raw"}}
	}))

	err = s.Diverged.buildWholeImage(t.Context(), []uint64{3}, "d1", func(_, _ int64) {
		free, err := disk.FreeSpace(pool)
		must(t, err)
		if free > 128*kib {
			must(t, os.WriteFile(filepath.Join(pool, "other"), make([]byte, free-128*kib), 0o600))
		}
	})
	left, _ := os.ReadDir(pool)
	if !errors.Is(err, syscall.ENOSPC) || len(left) != 2 {
		t.Errorf("the copy ends with %v, and leaves %v", err, left)
	}
	s.wantExactExport(t)
}

func TestFailoverDoesNotWaitForALongCopy(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s := newWithOnlyCopy(t)
		s.Diverged.copyMu.Lock()
		go func() {
			time.Sleep(time.Hour)
			s.Diverged.copyMu.Unlock()
		}()

		began := time.Now()
		must(t, s.Diverged.makeWholeBeforePromotion(t.Context()))
		if waited := time.Since(began); waited > 5*time.Second {
			t.Errorf("the failover has waited for %v", waited)
		}

		s.runGuestHere(t)
		time.Sleep(2 * time.Hour)
		files, isExact, err := s.Diverged.Export(t.Context(), s.divergedOf(t, 3), t.TempDir(), ignoreProgress)
		must(t, err)
		content, err := os.ReadFile(files[1])
		must(t, err)
		if isExact || string(content[4*kib:8*kib]) != string(oldSecondDisk[4*kib:8*kib]) {
			t.Errorf("the export lacks the diverged block, or claims to be exact: %t", isExact)
		}
	})
}

func TestPromotionDuringTheResyncWaitsForTheOnlyCopy(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s := newDivergedOwner(t, true)
		s.Diverged.copyMu.Lock()
		go func() {
			time.Sleep(time.Hour)
			s.Diverged.copyMu.Unlock()
		}()

		_, err := s.Promote(t.Context(), ha.TakeOver{Epoch: 5}, StayStopped)
		must(t, err)
		s.runGuestHere(t)
		time.Sleep(2 * time.Hour)
		s.wantExactExport(t)
	})
}

func TestPromotionDuringTheResyncFailsWithoutTheOnlyCopy(t *testing.T) {
	s := newDivergedOwner(t, true)
	must(t, os.MkdirAll(filepath.Join(s.divergedDir(3), "d1"+wholeSuffix, "obstacle"), 0o700))
	_, err := s.Promote(t.Context(), ha.TakeOver{Epoch: 5}, StayStopped)
	if err == nil {
		t.Fatal("the guest may overwrite the only copy")
	}
	s.wantExactExport(t)

	must(t, s.Diverged.Remove(s.divergedOf(t, 3), "by the user"))
	_, err = s.Promote(t.Context(), ha.TakeOver{Epoch: 5}, StayStopped)
	must(t, err)
}

func TestOnlyLaterBlocksAreExpendable(t *testing.T) {
	s := newDivergedOwner(t, true)
	retention := s.Diverged.retention(s.local())
	if retention.IsExpendable(2 * laterBlocksAllowance) {
		t.Error("the log may end before it has the diverged blocks")
	}

	must(t, retention.OnFirstResyncDone(4*kib))
	if retention.IsExpendable(laterBlocksAllowance) || !retention.IsExpendable(2*laterBlocksAllowance) {
		t.Error("the allowance does not begin with the end of the resync")
	}
}
