//go:build long || !race

package repository

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

// TestUnfinishedCopy checks that pruning a partial copy of a repository loses no data. The copy is
// then finished as rsync would with files that it has already listed: files that the prune removed
// are not sent again.
func TestUnfinishedCopy(t *testing.T) {
	t.Parallel()
	for _, catalog := range []bool{true, false} {
		r, place := newRepository(t, Options{Key: withCatalog.Key, Catalog: catalog})
		list, disks := history(t, r)
		random := rand.New(rand.NewPCG(26, 3))
		for round := range 25 {
			share := random.Float64()
			absent := slices.DeleteFunc(filesOf(t, place, catalogDir, indexDir, packsDir, snapshotsDir), func(string) bool { return random.Float64() > share })
			other, copied := copyWithout(t, place, absent...)
			got(other.Check(t.Context(), false))(t)
			if _, err := other.Prune(t.Context()); err != nil && !errors.Is(err, ErrMissing) {
				t.Fatalf("round %d: %v", round, err)
			}
			for _, name := range absent {
				must(t, copied.Put(t.Context(), name, got(place.Get(t.Context(), name, 0, mostPack))(t)))
			}
			other = got(Open(t.Context(), copied, withCatalog))(t)
			isClean(t, other)
			for i, s := range list {
				same(t, "after the copy has finished", content(t, other, s), disks[i])
			}
		}
	}
}

// TestHostsShareCatalog checks that two hosts can write, remove and prune in a seeded random order
// without a false audit finding.
func TestHostsShareCatalog(t *testing.T) {
	t.Parallel()
	first, place := newRepository(t, withCatalog)
	hosts := []*Repository{first, got(Open(t.Context(), place, withCatalog))(t)}
	random, kept := rand.New(rand.NewPCG(26, 4)), map[int]Snapshot{}
	disk := noise(1, 1<<19)
	for step := range 80 {
		r := hosts[random.IntN(2)]
		switch steps := slices.Sorted(maps.Keys(kept)); {
		case random.IntN(2) == 0 || len(steps) == 0:
			disk[random.IntN(len(disk))]++
			kept[step] = keep(t, r, nil, disk, nil)
		case random.IntN(3) > 0:
			victim := steps[random.IntN(len(steps))]
			must(t, r.Remove(t.Context(), kept[victim].ID))
			delete(kept, victim)
		default:
			got(r.Prune(t.Context()))(t)
		}
		isClean(t, hosts[random.IntN(2)])
		if c := got(r.readCatalog(t.Context()))(t); len(r.unlisted(c, slices.Collect(maps.Values(kept)))) > 0 {
			t.Fatalf("step %d: a snapshot is not in the catalog", step)
		}
	}
}
