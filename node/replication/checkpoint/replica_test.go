package checkpoint

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
)

// TestReplicaIdentity checks that a replica keeps its identity across a host reboot only after a
// clean close, and never after a promotion.
func TestReplicaIdentity(t *testing.T) {
	dir := t.TempDir()
	open := func(boot string) *Replica {
		t.Helper()
		s, err := OpenReplica(t.Context(), ReplicaConfig{
			UUID: "g", Epoch: 1, Dir: filepath.Join(dir, "replica"), RAMDir: filepath.Join(dir, "ram"), BootID: boot,
			Disks: []DiskImage{{Name: "d", Path: filepath.Join(dir, "disks", "d.raw"), Size: 1 << 20}}, Log: slog.New(slog.DiscardHandler),
		})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	identityOf := func(s *Replica) []byte {
		t.Helper()
		peer, err := s.PrepareDiskHandshake()
		if err != nil || len(peer.Replica) == 0 {
			t.Fatalf("%+v %v", peer, err)
		}
		return peer.Replica
	}
	die := func(s *Replica) { // simulates a killed agent
		if err := errors.Join(s.replica.Close(), s.closeDisks()); err != nil {
			t.Fatal(err)
		}
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s := open("1")
	first := identityOf(s)
	die(s)
	s = open("1")
	if !bytes.Equal(identityOf(s), first) {
		t.Error("the replica identity changed after an agent kill")
	}
	_ = identityOf(s) // a second stream
	must(s.Close())
	s = open("2")
	if !bytes.Equal(identityOf(s), first) {
		t.Error("the replica identity changed after a clean host shutdown")
	}
	die(s)
	s = open("3")
	second := identityOf(s)
	if bytes.Equal(second, first) {
		t.Error("the replica identity survived a power cut")
	}
	must(errors.Join(s.PromoteDisks(t.Context(), 2), s.Close(), DiscardIdentity(s.config.Dir)))
	if s = open("3"); bytes.Equal(identityOf(s), second) {
		t.Error("the replica identity survived a failover")
	}
	must(s.Close())
	must(os.Remove(filepath.Join(dir, "disks", "d.raw")))
	third := s.identity.ContentID()
	if bytes.Equal(identityOf(open("3")), third) {
		t.Error("the replica identity survived recreating the image")
	}
}

// TestMarkerMergeIsReportedOnce checks that a series of abandoned checkpoints causes one event, and
// another event only after a commit.
func TestMarkerMergeIsReportedOnce(t *testing.T) {
	dir := t.TempDir()
	var kinds []string
	s, err := OpenReplica(t.Context(), ReplicaConfig{
		UUID: "g", Epoch: 1, Dir: filepath.Join(dir, "replica"), RAMDir: filepath.Join(dir, "ram"),
		Disks:   []DiskImage{{Name: "d", Path: filepath.Join(dir, "d.raw"), Size: 1 << 20}, {Name: "e", Path: filepath.Join(dir, "e.raw"), Size: 1 << 20}},
		OnEvent: func(kind, text string) { kinds = append(kinds, kind) }, Log: slog.New(slog.DiscardHandler),
	})
	check(t, err)
	defer s.Close()
	disks := (*replicaDisks)(s)
	begin := func(committed, sequence uint64) {
		t.Helper()
		check(t, disks.MergeRollbackMarkers(committed, sequence))
		for _, disk := range s.disks {
			check(t, disk.SetRollbackMarker(sequence))
			_, err := disk.WriteAt([]byte{byte(sequence)}, int64(sequence)*4096)
			check(t, err)
		}
	}
	begin(0, 1)
	begin(1, 2)
	if len(kinds) != 0 {
		t.Errorf("events %v although no markers were merged", kinds)
	}
	begin(1, 3)
	begin(1, 4)
	begin(1, 5)
	if len(kinds) != 1 || kinds[0] != "undo-folded" {
		t.Errorf("noted %v", kinds)
	}
	check(t, disks.DropMarkers(5))
	begin(5, 6)
	begin(5, 7)
	begin(5, 8)
	if len(kinds) != 2 {
		t.Errorf("after a commit: events %v, want two", kinds)
	}
	for name, disk := range s.disks {
		if marks := disk.RollbackMarkers(); len(marks) > 3 {
			t.Errorf("disk %s retains markers %v, want at most 3", name, marks)
		}
	}
}
