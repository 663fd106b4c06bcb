package ledger

import (
	"slices"
	"testing"

	"vmctl/store/sparse"
)

// ownerAtRest returns the ledger of a stopped guest that shares a generation with its replica, and tracks the snapshot "newer".
func ownerAtRest(t *testing.T) (*testCopy, *ImageFingerprint) {
	owner, replica := newCopy(t), newCopy(t)
	image := owner.withImage(ImageFingerprint{File: "image", Changed: 100})
	connect(t, owner, replica)
	owner.SetOutOfSync(ChunksByDisk{})
	renew(t, owner, replica)
	owner.TrackChangesSinceSnapshot("newer", []string{"d"})
	must(t, owner.CommitSnapshot("newer", nil))
	return owner, image
}

func restoreOfSecondChunk() Restore {
	r := Restore{SnapshotID: "older", Differences: ChunksByDisk{}, Equal: []string{"d"}}
	r.Differences.Add("d", ChunkSize, ChunkSize)
	return r
}

func TestRestoreLeavesOnlyItsDifferences(t *testing.T) {
	interruptions := map[string]func(*testCopy){"none": func(*testCopy) {}, "kill": (*testCopy).restart, "power cut": (*testCopy).reboot}
	for name, interrupt := range interruptions {
		for _, restored := range []ImageFingerprint{{File: "image", Changed: 200}, {File: "another", Changed: 200}} {
			owner, image := ownerAtRest(t)
			must(t, owner.BeginRestore(restoreOfSecondChunk()))
			*image = restored
			interrupt(owner)
			if _, isKnown := owner.ChangedSinceSnapshot("older", "d"); isKnown {
				t.Errorf("%s: a half-restored disk counts as equal to the snapshot", name)
			}
			must(t, owner.BeginRestore(restoreOfSecondChunk()))
			must(t, owner.EndRestore())
			owner.restart()

			second := sparse.Ranges{sparse.Between(ChunkSize, 2*ChunkSize)}
			for id, want := range map[string]sparse.Ranges{"older": nil, "newer": second} {
				changed, isKnown := owner.ChangedSinceSnapshot(id, "d")
				if got := changed.Ranges(1 << 40); !isKnown || !slices.Equal(got, want) {
					t.Errorf("%s, %v: the changes since %s are %v, known %t", name, restored, id, got, isKnown)
				}
			}
			outOfSync := owner.outOfSync["d"].Ranges(1 << 40)
			if !slices.Equal(outOfSync, second) || owner.Generation == "" || owner.LastAlteration() != 0 {
				t.Errorf("%s, %v: %v are out of sync with generation %q: %s", name, restored, outOfSync, owner.Generation, owner.Reason)
			}
		}
	}
}

func TestUnfinishedRestoreInvalidatesTheLedger(t *testing.T) {
	for name, use := range map[string]func(*testCopy) error{
		"start":   func(c *testCopy) error { return c.RecordQEMUStart() },
		"replica": func(c *testCopy) error { _, err := c.BeginReplicaWrites(); return err },
		"resync":  func(c *testCopy) error { c.SetDiskSizes(map[string]int64{"d": 1 << 30}); return nil },
	} {
		owner, _ := ownerAtRest(t)
		must(t, owner.BeginRestore(restoreOfSecondChunk()))
		owner.restart()
		must(t, use(owner))

		if owner.Generation != "" || len(owner.TrackedSnapshotIDs()) > 0 {
			t.Errorf("%s: the ledger has generation %q, and tracks %v", name, owner.Generation, owner.TrackedSnapshotIDs())
		}
	}
}

func TestDiskThatWasEditedBeforeItsPatchIsNoBase(t *testing.T) {
	owner, image := ownerAtRest(t)
	image.Changed++
	must(t, owner.BeginRestore(restoreOfSecondChunk()))
	must(t, owner.EndRestore())

	if _, isKnown := owner.ChangedSinceSnapshot("older", "d"); isKnown || owner.LastAlteration() == 0 {
		t.Error("the edit has gone unnoticed")
	}
}

func TestChunksWithoutOthers(t *testing.T) {
	var all, taken DiskChunkBitmap
	all.Add(0, 2*regionChunks*ChunkSize)
	taken.Add(ChunkSize, (2*regionChunks-1)*ChunkSize)

	got := all.Without(taken).Ranges(1 << 40)
	if !slices.Equal(got, sparse.Ranges{sparse.Between(0, ChunkSize)}) || !taken.Without(all).Empty() {
		t.Errorf("%v are left", got)
	}
}
