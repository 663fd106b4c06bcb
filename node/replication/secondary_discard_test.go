package replication

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/vm/specs"
)

// TestDiscardBootFilesOfAbortedMigration checks that the boot files are deleted once the owner no
// longer needs them, but not while a standby is starting.
func TestDiscardBootFilesOfAbortedMigration(t *testing.T) {
	s := newWithReplica(t)
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { *p = records.LocalState{} }); err != nil {
		t.Fatal(err)
	}
	boot := s.guest.Layout.BootFilesDir()
	if err := os.MkdirAll(boot, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		name    string
		single  bool
		standby string
		stay    bool
	}{
		{"the move is under way", false, model.StandbyOff, true},
		{"a standby starts", true, model.StandbyStarting, true},
		{"the move has ended", true, model.StandbyOff, false},
	} {
		statetest.SetState(s.guest, func(s *statetest.StateFields) {
			s.Record.NeedsNoReplica, s.Record.Epoch, s.Standby.State = step.single, s.Epoch, step.standby
		})
		s.discardUnneededCopy()
		if _, err := os.Stat(boot); (err == nil) != step.stay {
			t.Errorf("%s: %v", step.name, err)
		}
	}
}

// TestFormerOwnerDeletesOnlyWithProof checks what becomes of a former owner's disks when the guest needs no copy here.
func TestFormerOwnerDeletesOnlyWithProof(t *testing.T) {
	const deleted, complete, incomplete = "deleted", "diverged, complete", "diverged"
	for name, c := range map[string]struct {
		level                          string
		switchedOver, inSync, resuming bool
		kept                           records.KeptWrites
		want                           string
	}{
		"a switchover":                          {switchedOver: true, kept: records.KeptAll, want: deleted},
		"a failover that booted":                {inSync: true, kept: records.KeptAll, want: complete},
		"a failover that rolled back":           {level: specs.ProtectResume, inSync: true, kept: records.KeptToCheckpoint, want: complete},
		"a switchover that rolled back":         {level: specs.ProtectResume, switchedOver: true, inSync: true, kept: records.KeptToCheckpoint, want: complete},
		"a power cut of the new owner":          {level: specs.ProtectResume, switchedOver: true, inSync: true, kept: records.KeptUnknown, want: incomplete},
		"an outdated replica":                   {kept: records.KeptAll, want: incomplete},
		"an older release may have rolled back": {inSync: true, want: incomplete},
		"a guest that ran from its replica":     {resuming: true, kept: records.KeptAll, want: incomplete},
	} {
		for _, hasLeftPair := range []bool{false, true} {
			s := newFormerOwner(t)
			err := s.test.Host.DB.Update(func(tx *store.Tx) error {
				_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: 3, ReplicaComplete: c.inSync})
				return errors.Join(err, os.RemoveAll(s.divergedDir(3)))
			})
			if err != nil {
				t.Fatal(err)
			}
			statetest.SetState(s.guest, func(s *statetest.StateFields) {
				s.Record.Epoch, s.Record.Spec.Protection.Level, s.Record.NeedsNoReplica = s.Epoch, cmp.Or(c.level, specs.ProtectNone), !hasLeftPair
				s.Record.Placement = &records.Placement{Seat: 1, Owner: "b", Partner: "c", Settled: true}
				s.Record.AddTakeover(records.Takeover{Epoch: 2, Kept: records.KeptAll})
				if c.kept != "" {
					s.Record.AddTakeover(records.Takeover{Epoch: 3, Kept: c.kept})
				}
				if !c.switchedOver {
					s.Local.SwitchedOver = nil
				}
				if c.resuming {
					s.Local.Prepared = 2
				}
			})
			if hasLeftPair {
				s.guest.LeaveSeat()
			}
			s.discardUnneededCopy()
			got := deleted
			if hasOldData(t, s.divergedDir(3)) {
				got = map[bool]string{false: complete, true: incomplete}[s.Diverged.hasUnreplicatedWrites(3)]
			}
			if got != c.want || s.local().HasDisks() || hasOldData(t, s.guest.Layout.DisksDir()) {
				t.Errorf("%s, has left the pair: %t: the disks are %s, want %s; %+v", name, hasLeftPair, got, c.want, s.local())
			}
		}
	}
}

// TestUnprovenUserFileIsNotOverwritten checks that a path= file with diverged writes stays as it is when the guest returns.
func TestUnprovenUserFileIsNotOverwritten(t *testing.T) {
	s, path := newFormerOwner(t), filepath.Join(t.TempDir(), "own.raw")
	if err := errors.Join(os.WriteFile(path, []byte("the last writes"), 0o600), os.RemoveAll(s.divergedDir(3))); err != nil {
		t.Fatal(err)
	}
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Record.Epoch, s.Record.NeedsNoReplica, s.Record.Spec.Disks[0].Path = s.Epoch, true, path
		s.Local.UseUserSuppliedDiskFile(s.Record.Spec.Disks[0])
	})
	s.discardUnneededCopy()
	if _, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}); err != nil {
		t.Fatal(err)
	}
	if data, _ := os.ReadFile(path); string(data) != "the last writes" || s.replicaDisk("d0") == path {
		t.Errorf("the file has %d bytes, and the replica is %s", len(data), s.replicaDisk("d0"))
	}
}

// A silent owner may have ceded its seat to this node, whose seed is then the only replica that may take over.
func TestSeedOutlivesItsOwnersSilence(t *testing.T) {
	s := newWithReplica(t)
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Record.Epoch, s.Record.Placement = s.Epoch, &records.Placement{Owner: "b", Partner: "c", Settled: true}
		s.Local.Seed, s.Local.Seat = true, 1
	})
	s.guest.LeaveSeat()
	for _, isReachable := range []bool{false, true} { // an owner that has just returned has not announced the seat yet
		s.test.Peers.Reachable = isReachable
		if s.discardUnneededCopy(); !s.local().HasDisks() {
			t.Fatalf("the seed is deleted; its owner is reachable: %t", isReachable)
		}
	}
	s.seeding.endedAt = s.seeding.endedAt.Add(-seedRetention)
	if s.discardUnneededCopy(); s.local().HasDisks() {
		t.Error("a seed that its owner has not used stays")
	}
}
