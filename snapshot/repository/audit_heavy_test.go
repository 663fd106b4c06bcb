//go:build long || !race

package repository

import (
	"cmp"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

// TestUnfinishedCopy checks that pruning a partial copy of a repository loses no data. After the
// prune, the test copies the remaining files. Like rsync, it does not send again the files that it
// had already copied and that the prune removed.
func TestUnfinishedCopy(t *testing.T) {
	t.Parallel()
	for _, catalog := range []bool{true, false} {
		r, backend := newRepository(t, Options{Key: withCatalog.Key, MaintainCatalog: catalog})
		disks := historyDisks()
		var list []Snapshot
		var files []string // in the order of creation, because their names are random
		for _, disk := range disks {
			list = append(list, storeSnapshot(t, r, nil, disk, nil))
			for _, directory := range []string{catalogDir, indexDir, packsDir, snapshotsDir} {
				sizes := map[string]int64{}
				must(t, backend.List(t.Context(), directory, func(name string, size int64) error {
					if !slices.Contains(files, name) {
						sizes[name] = size
					}
					return nil
				}))
				files = append(files, slices.SortedFunc(maps.Keys(sizes), func(a, b string) int { return cmp.Compare(sizes[a], sizes[b]) })...)
			}
		}
		random := rand.New(rand.NewPCG(26, 3))
		for round := range 25 {
			share := random.Float64()
			absent := slices.DeleteFunc(slices.Clone(files), func(string) bool { return random.Float64() > share })
			other, copied := copyWithout(t, backend, absent...)
			got(other.Check(t.Context(), false))(t)
			if _, err := other.Prune(t.Context()); err != nil && !errors.Is(err, ErrFilesMissing) {
				t.Fatalf("round %d: %v", round, err)
			}
			for _, name := range absent {
				must(t, copied.Put(t.Context(), name, got(backend.Get(t.Context(), name, 0, maxPackSize))(t)))
			}
			other = got(Open(t.Context(), copied, withCatalog))(t)
			checkAuditClean(t, other)
			for i, s := range list {
				checkEqual(t, "after the copy has finished", readDisk(t, other, s), disks[i])
			}
		}
	}
}

// TestHostsShareCatalog checks that two hosts can write, remove and prune in a seeded random order
// without a false audit finding.
func TestHostsShareCatalog(t *testing.T) {
	t.Parallel()
	first, backend := newRepository(t, withCatalog)
	hosts := []*Repository{first, got(Open(t.Context(), backend, withCatalog))(t)}
	random, stored := rand.New(rand.NewPCG(26, 4)), map[int]Snapshot{}
	disk := noise(1, 1<<19)
	for step := range 80 {
		r := hosts[random.IntN(2)]
		switch steps := slices.Sorted(maps.Keys(stored)); {
		case random.IntN(2) == 0 || len(steps) == 0:
			disk[random.IntN(len(disk))]++
			stored[step] = storeSnapshot(t, r, nil, disk, nil)
		case random.IntN(3) > 0:
			victim := steps[random.IntN(len(steps))]
			must(t, r.Remove(t.Context(), stored[victim].ID))
			delete(stored, victim)
		default:
			got(r.Prune(t.Context()))(t)
		}
		checkAuditClean(t, hosts[random.IntN(2)])
		if c := got(r.readCatalog(t.Context()))(t); len(r.unlisted(c, slices.Collect(maps.Values(stored)))) > 0 {
			t.Fatalf("step %d: a snapshot is not in the catalog", step)
		}
	}
}
