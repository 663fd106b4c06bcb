package replication

import (
	"os"
	"testing"

	"vmctl/node/records"
)

// TestReplicaNoticesThatItsImageIsGone covers a user who mistakes a replica image that vmctl
// created for a leftover and deletes it.
func TestReplicaNoticesThatItsImageIsGone(t *testing.T) {
	s, _, _ := newWithUserFile(t)
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.place().SwitchedOver}
	first, err := s.prepare(t.Context(), "b", request)
	if err != nil {
		t.Fatal(err)
	}
	path := s.replicaDisk(request.Disks[0].Name)
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	handover := request
	handover.Grow = true
	if _, err := s.prepare(t.Context(), "b", handover); err == nil {
		t.Error("a stopped guest could be transferred to a replica without its disk")
	}
	if s.closeIfImageLost(); s.guest.State().Replica() != nil {
		t.Error("a replica without its disk stays open")
	}
	second, err := s.prepare(t.Context(), "b", request)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil || second == first || second.DiskConsistency().Consistent {
		t.Errorf("the replica was not rebuilt: %v", err)
	}
}

func TestUserFileReplacedWithoutAgentIsLeftAlone(t *testing.T) {
	s, path, _ := newWithUserFile(t)
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.place().SwitchedOver}
	if _, err := s.prepare(t.Context(), "b", request); err != nil {
		t.Fatal(err)
	}
	s.Close()
	s.opened = nil // a new agent does not know which files were open
	other := []byte("another file of the user")
	if err := os.Rename(path, path+".bak"); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, other, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := s.prepare(t.Context(), "b", request); err != nil {
		t.Fatal(err)
	}
	wantContent(t, path, other)
}
