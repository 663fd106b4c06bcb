package replication

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

// newWithUserFile is like newFormerOwner, but the second disk is a raw path= file. It also returns
// that file's path and content.
func newWithUserFile(t *testing.T) (s *testSecondary, path string, content []byte) {
	s, dir := newWithRelocatedDisk(t, specs.FormatRaw)
	d := specs.Disk{Name: "d1", Path: filepath.Join(dir, "web-d1.raw"), Format: specs.FormatRaw}
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Record.Epoch, s.Record.Spec.Disks = 4, []specs.Disk{s.Record.Spec.Disks[0], d}
	})
	s.put(func(p *records.LocalState) { p.UseUserSuppliedDiskFile(d) })
	content, err := os.ReadFile(d.Path)
	if err != nil {
		t.Fatal(err)
	}
	return s, d.Path, content
}

func wantContent(t *testing.T, path string, want []byte) {
	t.Helper()
	if data, err := os.ReadFile(path); err != nil || !bytes.Equal(data, want) {
		t.Errorf("%s has lost its content: %v", path, err)
	}
}

// TestDivergedUserFileSurvivesInterruptions simulates an agent that dies after each step of turning
// a diverged path= file into a replica.
func TestDivergedUserFileSurvivesInterruptions(t *testing.T) {
	for steps := range 3 {
		t.Run(fmt.Sprint(steps, " steps"), func(t *testing.T) {
			s, path, content := newWithUserFile(t)
			request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}
			if steps > 0 {
				if _, err := s.replicaUserFiles(s.local(), request, nil); err != nil {
					t.Fatal(err)
				}
			}
			if steps > 1 {
				if err := s.clearForReplica(s.local(), request, false, nil); err != nil {
					t.Fatal(err)
				}
			}
			if _, err := s.prepare(t.Context(), "b", request); err != nil {
				t.Fatal(err)
			}
			if s.replicaDisk("d1") != path {
				t.Errorf("the replica is in %s", s.replicaDisk("d1"))
			}
			if steps > 0 { // the interrupted attempt had renamed the file, as it does with a file that cannot be reused
				wantContent(t, filepath.Join(s.guest.Layout.State, divergedDirPrefix+"3", "d1.moved.raw"), content)
			} else if !bytes.Equal(s.exported(t, "d1"), content) {
				t.Error("the export lacks the content of the user's file")
			}
			s.Close()
			if err := s.RemoveRelocatedAndDivergedDisks(); err != nil {
				t.Fatal(err)
			}
			if !slices.Contains(dirNames(t, filepath.Dir(path)), filepath.Base(path)) {
				t.Error("the user's file was deleted with the guest")
			}
		})
	}
}

// TestDetachedUserFileIsLeftAlone checks that a path= file is not overwritten after the new owner
// has replaced its disk by another disk of the same name and size.
func TestDetachedUserFileIsLeftAlone(t *testing.T) {
	s, path, content := newWithUserFile(t)
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Record.Spec.Disks = []specs.Disk{s.Record.Spec.Disks[0], {Name: "d1", Format: specs.FormatRaw, Size: 16 * kib}}
	})
	if _, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver}); err != nil {
		t.Fatal(err)
	}
	if s.replicaDisk("d1") == path {
		t.Error("the replica of another disk is in the user's file")
	}
	wantContent(t, path, content)
}

// TestUserFileIsNotOpenedWithAStaleSpec covers a disk that has replaced a path= file, and whose
// replication stream arrives before the updated spec.
func TestUserFileIsNotOpenedWithAStaleSpec(t *testing.T) {
	s, path, content := newWithUserFile(t)
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver, Spec: s.guest.State().Record().Revision()}
	request.Spec.Version++
	if _, err := s.prepare(t.Context(), "b", request); err == nil {
		t.Fatal("the replica was opened before the spec arrived")
	}
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Record.Version++
		s.Record.Spec.Disks = []specs.Disk{s.Record.Spec.Disks[0], {Name: "d1", Format: specs.FormatRaw, Size: 16 * kib}}
	})
	if _, err := s.prepare(t.Context(), "b", request); err != nil || s.replicaDisk("d1") == path {
		t.Errorf("the replica is in %s: %v", s.replicaDisk("d1"), err)
	}
	wantContent(t, path, content)
}

func TestUserFileIsReplicaInPlaceAfterSwitchover(t *testing.T) {
	s, path, content := newWithUserFile(t)
	if _, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver}); err != nil {
		t.Fatal(err)
	}
	kept, err := s.Diverged.List()
	if s.replicaDisk("d1") != path || slices.ContainsFunc(kept, func(k records.DivergedDisks) bool { return k.Epoch == 3 }) || err != nil {
		t.Errorf("the replica is in %s; the diverged disks are %v, %v", s.replicaDisk("d1"), kept, err)
	}
	wantContent(t, path, content)
}

// TestReplicaNoticesThatTheUserFileIsGone covers a user who mistakes a path= file for a leftover
// while it is the replica.
func TestReplicaNoticesThatTheUserFileIsGone(t *testing.T) {
	for name, other := range map[string][]byte{"deleted": nil, "replaced": []byte("another file of the user")} {
		t.Run(name, func(t *testing.T) {
			s, path, _ := newWithUserFile(t)
			request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver}
			first, err := s.prepare(t.Context(), "b", request)
			if err != nil {
				t.Fatal(err)
			}
			s.closeIfDamaged(t.Context())
			if s.guest.State().Replica() != first {
				t.Fatal("an intact replica was closed")
			}
			if err = os.Remove(path); err == nil && other != nil {
				err = os.WriteFile(path, other, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
			s.closeIfDamaged(t.Context())
			if s.candidate(t.Context()).Ready || s.guest.State().Replica() != nil {
				t.Error("a replica without its disk stays open")
			}
			if _, err := s.open(t.Context()); err == nil {
				t.Error("a failover could open the replica")
			}
			second, err := s.prepare(t.Context(), "b", request)
			if err != nil {
				t.Fatal(err)
			}
			if second.DiskConsistency().Consistent {
				t.Error("the new replica counts as complete")
			}
			if inPlace := s.replicaDisk("d1") == path; inPlace != (other == nil) || filepath.Dir(s.replicaDisk("d1")) != filepath.Dir(path) {
				t.Errorf("the new replica is in %s", s.replicaDisk("d1"))
			}
			if other != nil {
				wantContent(t, path, other)
			}
		})
	}
}

func TestDetachedUserFileGetsItsNameBack(t *testing.T) {
	s, path, content := newWithUserFile(t)
	_, err := s.replicaUserFiles(s.local(), records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 8*kib)}, nil)
	must(t, err)
	_, err = s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8 * kib)})
	must(t, err)
	must(t, s.Diverged.Remove(s.divergedOf(t, 3), "test"))
	wantContent(t, path, content)
}
