//go:build long || !race

package repository

import (
	"testing"
)

// TestBadSector checks that a read error counts as damage: a check continues and repairs from
// another copy.
func TestBadSector(t *testing.T) {
	t.Parallel()
	disk := noise(1, 4<<20)
	other, _ := newRepository(t, Options{})
	storeSnapshot(t, other, nil, disk, nil)
	for below, at := range map[string]int64{packsDir: 5 << 19, indexDir: 0, snapshotsDir: 0} {
		t.Run(below, func(t *testing.T) {
			r, backend := newRepository(t, Options{})
			s := storeSnapshot(t, r, nil, disk, nil)
			bad := badSector{backend, files(t, backend, below)[0], at}
			r = got(Open(t.Context(), bad, Options{}))(t)
			found := got(r.Check(t.Context(), true, other))(t)
			if (len(found.Broken) > 0) != (below == snapshotsDir) || (found.Healed > 0) != (below == packsDir) {
				t.Errorf("Check found %+v", found)
			}
			if below == snapshotsDir {
				must(t, r.Remove(t.Context(), s.ID))
				return
			}
			checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), bad, Options{}))(t), s), disk)
		})
	}
}
