package replication

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/state/statetest"
	"vmctl/store/durable"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// switchoverTime is when the former owner transferred the guest.
var switchoverTime = time.Date(2026, 11, 26, 14, 53, 35, 0, time.UTC)

// newFormerOwner returns node a after it transferred the guest to node b at switchoverTime. Its
// disks are those of newWithReplica.
func newFormerOwner(t *testing.T) *testSecondary {
	s := newWithReplica(t)
	s.test.SetLocalState(records.LocalState{Epoch: 3, SwitchedOver: &records.SwitchoverPoint{Epoch: 3, Sequence: 77}, SwitchedOverAt: switchoverTime})
	s.test.SetDisks(specs.Disk{Name: "d0", Format: specs.FormatRaw}, specs.Disk{Name: "d1", Format: specs.FormatRaw})
	return s
}

// hasOldData reports whether d1.raw in dir still contains the byte pattern of newFormerOwner.
func hasOldData(t *testing.T, dir string) bool {
	t.Helper()
	raw, err := os.ReadFile(filepath.Join(dir, "d1.raw"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.Fatal(err)
	}
	return bytes.Contains(raw, []byte{7})
}

// TestSwitchoverDisksBecomeReplica checks that the disks become the replica unchanged after a clean
// switchover. In every other case their content is preserved, because it may exist nowhere else.
func TestSwitchoverDisksBecomeReplica(t *testing.T) {
	from, sizes := &records.SwitchoverPoint{Epoch: 3, Sequence: 77}, diskSizes(8*kib, 16*kib)
	for what, c := range map[string]struct {
		change func(*statetest.StateFields)
		from   *records.SwitchoverPoint
		sizes  []records.DiskSize
		link   bool // replace the second disk with a symbolic link
		keeps  bool
	}{
		"handed over": {from: from},
		"again a replica's disks": {
			from: from, change: func(s *statetest.StateFields) {
				s.Local.Replica, s.Record.Spec.Disks[0].Format = true, specs.FormatQcow2
			},
		},
		"an owner of the version before":     {keeps: true},
		"resumed from the checkpoint before": {from: &records.SwitchoverPoint{Epoch: 3, Sequence: 76}, keeps: true},
		"booted, not resumed":                {from: &records.SwitchoverPoint{Epoch: 3, Sequence: 0}, keeps: true},
		"taken over in another epoch":        {from: &records.SwitchoverPoint{Epoch: 2, Sequence: 77}, keeps: true},
		"lost to a failover":                 {from: from, change: func(s *statetest.StateFields) { s.Local.SwitchedOver = nil }, keeps: true},
		"run here since":                     {from: from, change: func(s *statetest.StateFields) { s.Local.Epoch = 5 }, keeps: true},
		"another format": {
			from: from, change: func(s *statetest.StateFields) { s.Record.Spec.Disks[1].Format = specs.FormatQcow2 }, keeps: true,
		},
		"a disk outside": {
			from: from, change: func(s *statetest.StateFields) { s.Record.Spec.Disks[0].Path = "/dev/null" }, keeps: true,
		},
		"a disk that grew": {from: from, sizes: diskSizes(8*kib, 32*kib), keeps: true},
		"a disk of another name": {
			from: from, sizes: []records.DiskSize{{Name: "d0", Size: 8 * kib}, {Name: "x", Size: 16 * kib}}, keeps: true,
		},
		"a disk whose place is another's":        {from: from, link: true, keeps: true},
		"disks that nobody took out of the spec": {from: from, sizes: diskSizes(8 * kib)},
	} {
		t.Run(what, func(t *testing.T) {
			s := newFormerOwner(t)
			if c.change != nil {
				statetest.SetState(s.guest, c.change)
			}
			if c.link {
				s.replaceWithLink(t)
			}
			if c.sizes == nil {
				c.sizes = sizes
			}
			kept := filepath.Join(s.guest.Layout.State, divergedDirPrefix+map[bool]string{true: "5", false: "3"}[s.local().Epoch == 5])
			if err := os.RemoveAll(kept); err != nil {
				t.Fatal(err)
			}
			replica, err := s.prepare(t.Context(), "b", records.OpenReplicaRequest{Epoch: 4, Disks: c.sizes, From: c.from})
			if err != nil {
				t.Fatal(err)
			}
			inPlace := s.Diverged.blockLog(s.local(), "d1") != ""
			isKept := hasOldData(t, kept) || inPlace && bytes.Contains(s.exported(t, "d1"), []byte{7})
			if isKept != c.keeps || hasOldData(t, s.guest.Layout.DisksDir()) != (inPlace || !c.keeps) {
				t.Errorf("retained as diverged: %t, in place: %t, in the replica: %t", isKept, inPlace, hasOldData(t, s.guest.Layout.DisksDir()))
			}
			if content := replica.DiskConsistency(); content.Consistent == c.keeps || content.HasPreResyncContent ||
				content.Consistent && !content.Time.Equal(switchoverTime) {
				t.Errorf("the replica's consistency is %+v", content)
			}
			if s.local().SwitchedOver != nil || s.local().Epoch != 0 || s.local().Prepared != 4 || s.local().From != nil {
				t.Errorf("the local state is %+v", s.local())
			}
		})
	}
}

// exported returns the old content of a diverged disk that is stored as a block log.
func (s *testSecondary) exported(t *testing.T, name string) []byte {
	t.Helper()
	epoch, dir := s.local().Retained.Epoch, t.TempDir()
	_, exact, err := s.Diverged.Export(t.Context(), records.DivergedDisks{Epoch: epoch, Path: s.divergedDir(epoch)}, dir, func(_, _ int64) {})
	if err != nil || !exact {
		t.Fatalf("the export is exact: %v: %v", exact, err)
	}
	content, err := os.ReadFile(filepath.Join(dir, fmt.Sprintf("%s-%s-epoch-%d.raw", s.guest.Name(), name, epoch)))
	if err != nil {
		t.Fatal(err)
	}
	return content
}

// replaceWithLink replaces the second disk with a symbolic link to it.
func (s *testSecondary) replaceWithLink(t *testing.T) {
	path := s.replicaDisk("d1")
	elsewhere := filepath.Join(t.TempDir(), "disk")
	if err := errors.Join(os.Rename(path, elsewhere), os.Symlink(elsewhere, path)); err != nil {
		t.Fatal(err)
	}
}

// TestSwitchoverDisksMarkedConsistentOnce checks that an agent killed before marking the disks
// consistent does so at its next start, and never again, because an owner may have written to them
// since.
func TestSwitchoverDisksMarkedConsistentOnce(t *testing.T) {
	s := newFormerOwner(t)
	s.test.SetLocalState(records.LocalState{
		Replica: true, Prepared: 4, SwitchedOver: s.local().SwitchedOver,
		SwitchedOverAt: switchoverTime, BootID: (boottime.Boot{}).ID(), Disks: diskSizes(8*kib, 16*kib),
	})
	for _, consistent := range []bool{true, false} {
		replica, err := s.open(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if replica.DiskConsistency().Consistent != consistent || s.local().SwitchedOver != nil {
			t.Errorf("consistent: %t, want %t; the local state is %+v", replica.DiskConsistency().Consistent, consistent, s.local())
		}
		s.Close()
		if err := os.RemoveAll(s.replicaDir()); err != nil { // simulates a torn replica that has lost its metadata
			t.Fatal(err)
		}
	}
}

// TestPromoteDisksWithoutCheckpoint checks the promotion of a guest that was shut down on the peer
// and therefore has no checkpoint.
func TestPromoteDisksWithoutCheckpoint(t *testing.T) {
	s := newWithReplica(t)
	d := s.test.EventFixture
	if _, err := s.open(t.Context()); err != nil { // not known to be consistent
		t.Fatal(err)
	}
	s.put(func(p *records.LocalState) { p.SwitchedOver = &records.SwitchoverPoint{Epoch: 2, Sequence: 9} })
	if err := s.promoteDisks(t.Context(), 5); err != nil {
		t.Fatal(err)
	}
	d.Journal.Flush()
	if d.Notified == nil || !slices.Contains(d.Notified, "web/disks-unflushed") {
		t.Errorf("notified %q", d.Notified)
	}
	// The power cut may have dropped writes, so the former owner must not take its disks for identical.
	if s.local().From != nil || *s.local().Takeover != (records.Takeover{Epoch: 4, Kept: records.KeptUnknown}) ||
		s.local().SwitchedOver != nil || s.local().Epoch != 5 {
		t.Errorf("the local state is %+v", s.local())
	}
	// The agent that promoted the disks may have been killed before the lease core stored the
	// failover.
	if err := s.promoteDisks(t.Context(), 5); err != nil {
		t.Errorf("repeating the same failover: %v", err)
	}
	if err := s.promoteDisks(t.Context(), 6); !errors.Is(err, errNoReplica) {
		t.Errorf("another failover, without a replica: %v", err)
	}
}

// TestNoUnflushedWarningWithoutReboot checks that there is no warning about lost writes unless the
// host has rebooted. Unflushed writes survive in the page cache.
func TestNoUnflushedWarningWithoutReboot(t *testing.T) {
	s := newWithReplica(t)
	d := s.test.EventFixture
	s.put(func(p *records.LocalState) { p.BootID = (boottime.Boot{}).ID() })
	if err := s.promoteDisks(t.Context(), 5); err != nil {
		t.Fatal(err)
	}
	d.Journal.Flush()
	if len(d.Notified) != 0 {
		t.Errorf("notified %q", d.Notified)
	}
}

// TestRecordSwitchover checks that a switchover is recorded only for disks that are durable and
// have not yet become the new owner's replica.
func TestRecordSwitchover(t *testing.T) {
	s := newTestPrimary(t)
	disk := specs.Disk{Name: "d0", Format: specs.FormatRaw}
	s.test.SetDisks(disk)
	path := s.guest.Layout.DiskFile(disk, false).Path
	if err := errors.Join(os.MkdirAll(s.guest.Layout.DisksDir(), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	left := func(local records.LocalState, sequence uint64) *records.SwitchoverPoint {
		s.test.SetLocalState(local)
		s.RecordSwitchover(records.SwitchoverPoint{Epoch: 3, Sequence: sequence})
		return s.guest.State().LocalState().SwitchedOver
	}
	if at := left(records.LocalState{Epoch: 3}, 78); at == nil || *at != (records.SwitchoverPoint{Epoch: 3, Sequence: 78}) {
		t.Errorf("the switchover point is %+v", at)
	}
	if at := left(records.LocalState{Replica: true, Prepared: 4}, 79); at != nil {
		t.Errorf("the new owner's replica has the switchover point %+v", at)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if at := left(records.LocalState{Epoch: 3}, 80); at != nil {
		t.Errorf("the switchover point %+v was recorded although the flush failed", at)
	}
}

// TestPowerCutInAPromotion looks at what a reboot would find up to the moment at which the takeover is stored. Without
// its identity, the replica could no longer say that it has all writes, and the former owner would keep its disks.
func TestPowerCutInAPromotion(t *testing.T) {
	s := closedReplicaWith(t, "rests", true)
	isConsistentAfterReboot := func() bool {
		identity, err := mirror.OpenReplicaStateFile(durable.FileSystem{}, filepath.Join(s.replicaDir(), "identity"), "next", []string{s.replicaDisk("disk0")})
		return err == nil && identity.Consistency() == mirror.ReplicaConsistency{Consistent: true, Time: identity.Consistency().Time}
	}
	stored, err := os.ReadFile(filepath.Join(s.replicaDir(), "identity"))
	if err != nil {
		t.Fatal(err)
	}
	err = s.promoteDisks(t.Context(), 2, func(*records.LocalState) {
		if !isConsistentAfterReboot() {
			t.Error("the replica has forgotten its state before the takeover is stored")
		}
	})
	if err != nil || s.local().Takeover.Kept != records.KeptAll || isConsistentAfterReboot() {
		t.Errorf("the takeover is %+v (%v), or the guest's disks still count as a replica", s.local().Takeover, err)
	}
	if err := os.WriteFile(filepath.Join(s.replicaDir(), "identity"), stored, 0o600); err != nil { // the agent died before the removal
		t.Fatal(err)
	}
	if err := s.promoteDisks(t.Context(), 2); err != nil || isConsistentAfterReboot() {
		t.Errorf("the next agent leaves the guest's disks their identity as a replica (%v)", err)
	}
}
