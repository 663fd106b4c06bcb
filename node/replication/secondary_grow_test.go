package replication

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/vm"
)

const kib = 1 << 10

// newWithReplica returns node a with a replica of node b's guest at epoch 4. The disks d0 and d1
// have 8 and 16 KiB and are filled with the byte 7.
func newWithReplica(t *testing.T) *testSecondary {
	t.Helper()
	s := newTestSecondary(t, "b")
	s.guest.SetOwner("b", 4)
	place := records.LocalState{Replica: true, Prepared: 4, BootID: "before", Disks: diskSizes(8*kib, 16*kib)}
	s.test.SetLocalState(place)
	for _, disk := range place.Disks {
		if err := os.WriteFile(s.replicaDisk(disk.Name), bytes.Repeat([]byte{7}, int(disk.Size)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(s.Close)
	return s
}

func diskSizes(sizes ...int64) (list []records.DiskSize) {
	for i, size := range sizes {
		list = append(list, records.DiskSize{Name: fmt.Sprintf("d%d", i), Size: size})
	}
	return list
}

// wantGrownDisks checks that the replica's disks have the given sizes, both on disk and in the
// record, and contain their old data followed by zeros.
func (s *testSecondary) wantGrownDisks(t *testing.T, what string, sizes ...int64) {
	t.Helper()
	for i, size := range sizes {
		raw, err := os.ReadFile(s.replicaDisk(fmt.Sprintf("d%d", i)))
		if err != nil {
			t.Fatal(err)
		}
		oldSize := []int{8 * kib, 16 * kib}[i]
		if int64(len(raw)) != size || bytes.Count(raw, []byte{7}) != oldSize || bytes.Count(raw[:oldSize], []byte{7}) != oldSize || bytes.Count(raw, []byte{0}) != len(raw)-oldSize {
			t.Errorf("%s: d%d has %d bytes, want %d; %d bytes of old data", what, i, len(raw), size, bytes.Count(raw, []byte{7}))
		}
	}
	if s.place().DisksBeforeGrowth != nil || !sameSizes(s.place().Disks, diskSizes(sizes...)) {
		t.Errorf("%s: the recorded disks are %v, previously %v", what, s.place().Disks, s.place().DisksBeforeGrowth)
	}
}

func sameSizes(a, b []records.DiskSize) bool { return fmt.Sprint(a) == fmt.Sprint(b) }

// TestReplicaGrows checks that a request with larger disks enlarges the existing replica, and that
// a Grow request does nothing else.
func TestReplicaGrows(t *testing.T) {
	s := newWithReplica(t)
	ctx := t.Context()
	grow := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(12*kib, 16*kib), Grow: true}
	if _, err := s.prepare(ctx, "b", grow); err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "grown only", 12*kib, 16*kib)
	if s.place().BootID != "before" { // the old boot ID must stay, or writes lost in a reboot would go unnoticed
		t.Errorf("growing changed the boot ID to %q", s.place().BootID)
	}
	if _, err := s.prepare(ctx, "b", grow); err != nil || s.place().BootID != "before" {
		t.Errorf("repeated request: %v, boot ID %q", err, s.place().BootID)
	}
	replica, err := s.prepare(ctx, "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(12*kib, 32*kib)})
	if err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "grown and joined", 12*kib, 32*kib)
	if s.place().BootID != vm.HostBootID() || s.place().Prepared != 4 || !s.place().Replica || replica != s.guest.State().Replica() {
		t.Errorf("the local state is %+v", s.place())
	}
	for what, request := range map[string]records.OpenReplicaRequest{
		"a smaller disk": {Epoch: 4, Disks: diskSizes(12*kib, 16*kib), Grow: true},
		"another disk":   {Epoch: 4, Disks: []records.DiskSize{{Name: "d0", Size: 64 * kib}, {Name: "x", Size: 64 * kib}}, Grow: true},
		"one disk":       {Epoch: 4, Disks: diskSizes(64 * kib), Grow: true},
		"no replica":     {Epoch: 4, Disks: diskSizes(64*kib, 64*kib), Grow: true},
	} {
		if what == "no replica" {
			s.put(func(p *records.LocalState) { p.Prepared = 3 })
		}
		var refused *wire.RefusedError
		if _, err := s.prepare(ctx, "b", request); !errors.As(err, &refused) {
			t.Errorf("%s: %v", what, err)
		}
	}
	s.put(func(p *records.LocalState) { p.Prepared = 4 })
	s.wantGrownDisks(t, "after refusals", 12*kib, 32*kib)
}

// TestReplicaGrowsAfterACrash checks that opening the replica completes a resize that a power loss
// interrupted, and that any other size counts as damage.
func TestReplicaGrowsAfterACrash(t *testing.T) {
	s := newWithReplica(t)
	s.put(func(p *records.LocalState) { p.DisksBeforeGrowth, p.Disks = p.Disks, diskSizes(12*kib, 32*kib) })
	if err := os.Truncate(s.replicaDisk("d1"), 32*kib); err != nil {
		t.Fatal(err)
	}
	if _, err := s.open(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "opened", 12*kib, 32*kib)
	s.Close()
	if err := os.Truncate(s.replicaDisk("d0"), 8*kib); err != nil { // simulates a resize from outside vmctl
		t.Fatal(err)
	}
	if _, err := s.open(t.Context()); err == nil || !strings.Contains(err.Error(), "another size") {
		t.Errorf("opening a truncated disk: got %v, want a size error", err)
	}
}
