//go:build long || !race

package repository

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"vmctl/store/durable"
	"vmctl/store/sparse"
)

func TestDamageIsFoundAndHealed(t *testing.T) {
	t.Parallel()
	disk := noise(1, 3<<19) // two frames
	ways := map[string]func(data []byte) []byte{
		"flipped":  func(data []byte) []byte { data[len(data)/3] ^= 1; return data },
		"end":      func(data []byte) []byte { data[len(data)-1] ^= 1; return data },
		"cut":      func(data []byte) []byte { return data[:len(data)*2/3] },
		"empty":    func([]byte) []byte { return nil },
		"appended": func(data []byte) []byte { return append(data, 'x') },
	}
	for _, key := range []string{"", "key"} {
		for way, damage := range ways {
			for _, below := range []string{packsDir, indexDir, snapshotsDir} {
				t.Run(key+" "+way+" "+below, func(t *testing.T) {
					options := Options{Key: []byte(key)}
					r, backend := newRepository(t, options)
					s := storeSnapshot(t, r, nil, disk, nil)
					other, _ := newRepository(t, Options{}) // a second repository with the same blocks
					storeSnapshot(t, other, nil, disk, nil)
					path := files(t, backend, below)[0]
					data := got(os.ReadFile(path))(t)
					must(t, os.WriteFile(path, damage(data), 0o600))

					r = got(Open(t.Context(), backend, options))(t)
					stream, err := r.OpenStream(t.Context(), s.ID, "disk")
					if err == nil {
						var read []byte
						read, err = io.ReadAll(io.NewSectionReader(stream, 0, stream.Size()))
						if err == nil && !bytes.Equal(read, disk) {
							t.Fatal("the read returned wrong data without an error")
						}
					}
					if err != nil && !errors.Is(err, ErrDamaged) {
						t.Errorf("got %v, want ErrDamaged", err)
					}
					if below == indexDir && err != nil {
						t.Errorf("the read failed although only the index is damaged: %v", err)
					}
					r.backend = readOnly{backend}
					seen := got(r.Check(t.Context(), true, other))(t)
					r = got(Open(t.Context(), backend, options))(t)
					found := got(r.Check(t.Context(), true, other))(t)
					t.Logf("%v: %+v", err, found)
					if !seen.ReadOnly || (seen.Damaged > 0) != (found.Damaged > 0) || seen.Healed > 0 || (len(seen.Broken) > 0) != (err != nil) {
						t.Errorf("Check found %+v on a read-only backend, and %+v on a writable one", seen, found)
					}
					if below == snapshotsDir {
						if len(found.Broken) != 1 || !strings.Contains(found.Broken[0], s.ID) {
							t.Errorf("Check found %+v", found)
						}
						if _, err := r.Prune(t.Context()); !errors.Is(err, ErrDamaged) {
							t.Errorf("prune with a damaged snapshot record: got %v, want ErrDamaged", err)
						}
						must(t, r.Remove(t.Context(), s.ID))
						got(r.Prune(t.Context()))(t)
						return
					}
					if err != nil && found.Damaged == 0 || found.Healed != found.Damaged || len(found.Broken) > 0 {
						t.Errorf("Check found %+v", found)
					}
					fresh := got(Open(t.Context(), backend, options))(t)
					checkEqual(t, "healed", readDisk(t, fresh, s), disk)
					got(fresh.Prune(t.Context()))(t)
					checkEqual(t, "healed and pruned", readDisk(t, fresh, s), disk)
					if found := got(fresh.Check(t.Context(), true))(t); found.Damaged > 0 || len(found.Broken) > 0 {
						t.Errorf("the final Check found %+v", found)
					}
				})
			}
		}
	}
}

// TestNextSnapshotHeals checks that the next snapshot stores damaged blocks again if the guest
// still has them.
func TestNextSnapshotHeals(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := noise(1, 4<<20)
	s := storeSnapshot(t, r, nil, disk, nil)
	path := files(t, backend, packsDir)[0]
	data := got(os.ReadFile(path))(t)
	data[len(data)/2] ^= 1
	must(t, os.WriteFile(path, data, 0o600))
	found := got(r.Check(t.Context(), true))(t)
	if found.Damaged == 0 || found.Healed >= found.Damaged || !slices.Equal(found.Broken, []string{s.ID + " disk"}) {
		t.Errorf("Check found %+v", found)
	}
	for range 2 { // the pack stays while any of its blocks is referenced
		got(r.Prune(t.Context()))(t)
	}
	storeSnapshot(t, r, &s, disk, sparse.Ranges{}) // nothing has changed, but the damaged blocks are read again
	fresh := got(Open(t.Context(), backend, Options{}))(t)
	checkEqual(t, "the first", readDisk(t, fresh, s), disk)
}

// TestFullDisk fills a 20 MiB file system and checks that removing snapshots and pruning frees the
// space.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	const size = 20 << 20
	backend.Files.BeforeChange = func(c durable.FileChange) error {
		if c.Kind != durable.Write && c.Kind != durable.Create {
			return nil
		}
		if diskUsage(t, backend.Path)+int64(len(c.Data)) > size {
			return syscall.ENOSPC
		}
		return nil
	}
	disk := noise(0, 4<<20)
	all := []Snapshot{storeSnapshot(t, r, nil, disk, nil)}
	fill := func() {
		for i := uint64(1); ; i++ {
			w, err := r.BeginSnapshot(t.Context(), nil)
			if err == nil {
				if err = w.AddStream(t.Context(), "disk", 3<<20, BytesSource(noise(i, 3<<20)), nil); err == nil {
					var s Snapshot
					if s, err = w.Commit(t.Context(), SnapshotDescription{}); err == nil {
						all = append(all, s)
						continue
					}
				}
				must(t, w.Abort())
			}
			if !errors.Is(err, ErrFull) {
				t.Fatal(err)
			}
			return
		}
	}
	fill()
	if packs := len(files(t, backend, packsDir)); packs != len(all) {
		t.Errorf("%d snapshots have %d packs: an aborted snapshot left packs behind", len(all), packs)
	}
	// Another program uses up the remaining space.
	must(t, os.WriteFile(filepath.Join(backend.Path, "other"), make([]byte, size-diskUsage(t, backend.Path)), 0o600))
	if len(all) < 3 || len(got(r.Snapshots(t.Context()))(t)) != len(all) {
		t.Fatalf("%d snapshots were stored, want at least 3 and all of them listed", len(all))
	}
	checkEqual(t, "the first", readDisk(t, r, all[0]), disk)
	must(t, r.Remove(t.Context(), all[1].ID))
	must(t, r.Remove(t.Context(), all[2].ID))
	if done := got(r.Prune(t.Context()))(t); done.Freed < 6<<20 {
		t.Errorf("pruned: %+v", done)
	}
	before := len(all)
	fill()
	if len(all) == before {
		t.Error("no snapshot was stored in the freed space")
	}
	checkEqual(t, "the first", readDisk(t, r, all[0]), disk)
}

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
