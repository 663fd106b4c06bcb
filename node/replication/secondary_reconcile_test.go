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
	"vmctl/vm"
	"vmctl/vm/specs"
)

// TestReplicaFollowsAnyLayout prepares a replica for every combination of leftover state and
// requested disk layout. The replica must open with exactly the wanted images and keep their data.
func TestReplicaFollowsAnyLayout(t *testing.T) {
	must := func(t *testing.T, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	states := map[string]func(*testing.T, *testSecondary){
		"intact":            func(*testing.T, *testSecondary) {},
		"of an older epoch": func(_ *testing.T, s *testSecondary) { s.put(func(p *records.LocalState) { p.Prepared = 3 }) },
		"smaller than on record": func(_ *testing.T, s *testSecondary) { // older releases left this state after a disk was resized and another was added
			s.put(func(p *records.LocalState) { p.Disks = diskSizes(12*kib, 16*kib, 4*kib) })
		},
		"smaller than before a growth": func(_ *testing.T, s *testSecondary) { // an image smaller than on record, followed by a further resize
			s.put(func(p *records.LocalState) {
				p.DisksBeforeGrowth, p.Disks = diskSizes(10*kib, 16*kib), diskSizes(12*kib, 16*kib)
			})
		},
		"larger than on record": func(t *testing.T, s *testSecondary) { must(t, os.Truncate(s.replicaDisk("d0"), 64*kib)) },
		"with a damaged record": func(t *testing.T, s *testSecondary) {
			must(t, os.MkdirAll(s.replicaDir(), 0o700))
			must(t, os.WriteFile(filepath.Join(s.replicaDir(), "checkpoint"), []byte("damaged"), 0o600))
		},
		"in the default file of another disk": func(t *testing.T, s *testSecondary) {
			file := vm.DiskFile{Path: s.replicaDisk("d2"), Format: specs.FormatRaw}
			must(t, os.Rename(s.replicaDisk("d0"), file.Path))
			s.put(func(p *records.LocalState) { p.SetDiskFile("d0", file) })
		},
	}
	layouts := map[string][]records.DiskSize{
		"same":              diskSizes(8*kib, 16*kib),
		"grown":             diskSizes(12*kib, 16*kib),
		"grown and added":   diskSizes(12*kib, 16*kib, 4*kib),
		"grown and removed": diskSizes(12 * kib),
		"grown and shrunk":  diskSizes(12*kib, 8*kib),
		"reordered":         {{Name: "d1", Size: 32 * kib}, {Name: "d0", Size: 8 * kib}},
	}
	for state, leave := range states {
		for layout, disks := range layouts {
			t.Run(state+"/"+layout, func(t *testing.T) {
				s := newWithReplica(t)
				leave(t, s)
				_, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: disks})
				must(t, err)
				s.Close()
				_, err = s.open(t.Context()) // as the next agent does
				must(t, err)
				var paths []string
				for _, d := range disks {
					paths = append(paths, s.replicaDisk(d.Name))
					want := make([]byte, d.Size)
					copy(want, bytes.Repeat([]byte{7}, map[string]int{"d0": 8 * kib, "d1": 16 * kib}[d.Name]))
					if got, err := os.ReadFile(s.replicaDisk(d.Name)); err != nil || !bytes.Equal(got, want) {
						t.Errorf("%s has %d bytes, want %d with its old data: %v", d.Name, len(got), d.Size, err)
					}
				}
				slices.Sort(paths)
				if found, err := filepath.Glob(filepath.Join(s.guest.Layout.DisksDir(), "*.raw")); err != nil || fmt.Sprint(found) != fmt.Sprint(paths) {
					t.Errorf("the images are %v, want %v: %v", found, paths, err)
				}
			})
		}
	}
}

// TestGrowRequestNeverRebuilds: the replica of a stopped guest may still be in sync, so a
// truncated image must stay an error until the owner has marked the replica outdated.
func TestGrowRequestNeverRebuilds(t *testing.T) {
	s := newWithReplica(t)
	if err := os.Truncate(s.replicaDisk("d0"), 4*kib); err != nil {
		t.Fatal(err)
	}
	if _, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(12*kib, 16*kib), Grow: true}); err == nil {
		t.Error("the truncated image was accepted")
	}
	if _, err := s.open(t.Context()); err == nil {
		t.Error("the truncated image can be opened for a failover")
	}
}

// TestReplicaNoticesThatItsImageIsGone covers a user who mistakes a replica image that vmctl
// created for a leftover and deletes it.
func TestReplicaNoticesThatItsImageIsGone(t *testing.T) {
	s, _, _ := newWithUserFile(t)
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver}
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
	s.closeIfDamaged(t.Context())
	if s.guest.State().Replica() != nil {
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
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib), From: s.local().SwitchedOver}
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

// TestLeftDisksDoNotDiverge changes a guest's disks on its new owner before the disks that it has left here become its replica.
func TestLeftDisksDoNotDiverge(t *testing.T) {
	for what, c := range map[string]struct {
		sizes    []records.DiskSize
		kept     records.KeptWrites
		diverges bool
	}{
		"taken back":                {diskSizes(8*kib, 16*kib), records.KeptAll, false},
		"grown":                     {diskSizes(8*kib, 32*kib), records.KeptAll, false},
		"added":                     {diskSizes(8*kib, 16*kib, 4*kib), records.KeptAll, false},
		"restored to a smaller one": {diskSizes(8*kib, 8*kib), records.KeptAll, true},
		"rolled back":               {diskSizes(8*kib, 32*kib), records.KeptToCheckpoint, true},
	} {
		t.Run(what, func(t *testing.T) {
			s := newFormerOwner(t)
			if err := os.RemoveAll(s.divergedDir(3)); err != nil {
				t.Fatal(err)
			}
			statetest.SetState(s.guest, func(s *statetest.StateFields) { s.Record.AddTakeover(records.Takeover{Epoch: 3, Kept: c.kept}) })
			replica, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: c.sizes})
			if err != nil {
				t.Fatal(err)
			}
			if _, err := os.Stat(s.divergedDir(3)); (err == nil) != c.diverges {
				t.Errorf("want diverged disks: %t; looking for them gives %v", c.diverges, err)
			}
			if replica.DiskConsistency().Consistent || !c.diverges && !hasOldData(t, s.guest.Layout.DisksDir()) {
				t.Errorf("want the old data in an inconsistent replica, got %+v", replica.DiskConsistency())
			}
		})
	}
}

// TestLeftDisksStayInSync changes the disks of a stopped guest that has not run since its switchover.
func TestLeftDisksStayInSync(t *testing.T) {
	for what, request := range map[string]records.OpenReplicaRequest{
		"taken back": {Disks: diskSizes(8*kib, 16*kib), InSync: true},
		"grown":      {Disks: diskSizes(8*kib, 32*kib), Grow: true},
		"added":      {Disks: diskSizes(8*kib, 16*kib, 4*kib), Grow: true, InSync: true},
	} {
		s := newFormerOwner(t)
		statetest.SetState(s.guest, func(s *statetest.StateFields) {
			s.Record.AddTakeover(records.Takeover{Epoch: 3, Kept: records.KeptAll})
		})
		request.Epoch = 4
		if replica, err := s.prepare(t.Context(), "b", request); err != nil {
			t.Errorf("%s: %v", what, err)
		} else if !replica.DiskConsistency().Consistent || !slices.Equal(s.local().Disks, request.Disks) || !hasOldData(t, s.guest.Layout.DisksDir()) {
			t.Errorf("%s: the replica is %+v, with the disks %v", what, replica.DiskConsistency(), s.local().Disks)
		}
	}
}
