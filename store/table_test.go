package store

import (
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	bolt "go.etcd.io/bbolt"
)

func TestRowsKeepAllTheirFields(t *testing.T) {
	db := newTest(t)
	want := guest{Name: "web", CPUs: 4, Disks: []string{"a", "b"}, Notes: map[string]string{"k": "v"}, Blob: []byte{0, 255}}
	revision := put(t, db, "web", want)
	row := get(t, db, "web")
	// The transaction has ended, so the row must not alias the mapped file.
	if row.Key != "web" || !reflect.DeepEqual(row.Value, want) || row.Revision != revision || row.Epoch != 0 {
		t.Errorf("got %+v", row)
	}
}

func TestWrites(t *testing.T) {
	table := NewTable[int]("numbers")
	// Each case starts with row "x" = 1 at the given revision, epoch 5.
	cases := []struct {
		name  string
		write func(tx *Tx, revision uint64) error
		want  error
		value int // x's value afterwards; 0 if deleted
		epoch uint64
	}{
		{"put replaces and keeps the epoch", func(tx *Tx, r uint64) error { _, err := table.Put(tx, "x", 2); return err }, nil, 2, 5},
		{"lower epoch", func(tx *Tx, r uint64) error { _, err := table.PutWithEpoch(tx, "x", 2, 4); return err }, ErrStaleEpoch, 1, 5},
		{"equal epoch", func(tx *Tx, r uint64) error { _, err := table.PutWithEpoch(tx, "x", 2, 5); return err }, nil, 2, 5},
		{"higher epoch", func(tx *Tx, r uint64) error { _, err := table.PutWithEpoch(tx, "x", 2, math.MaxUint64); return err }, nil, 2, math.MaxUint64},
		{"create of an existing row", func(tx *Tx, r uint64) error { _, err := table.Create(tx, "x", 2); return err }, ErrConflict, 1, 5},
		{"delete", func(tx *Tx, r uint64) error { return table.Delete(tx, "x") }, nil, 0, 0},
		{"delete of a missing row", func(tx *Tx, r uint64) error { return table.Delete(tx, "y") }, ErrNotFound, 1, 5},
		{"delete then create", func(tx *Tx, r uint64) error {
			now, err := table.Create(tx, "z", 1)
			err = errors.Join(err, table.Delete(tx, "z"))
			again, err2 := table.Create(tx, "z", 1)
			if again <= now || now <= r {
				t.Errorf("revisions %d, %d, %d do not increase", r, now, again)
			}
			return errors.Join(err, err2)
		}, nil, 1, 5},
	}
	db := newTest(t)
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			var revision uint64
			update(t, db, func(tx *Tx) (err error) {
				for _, key := range []string{"x", "y", "z"} {
					_ = table.Delete(tx, key)
				}
				revision, err = table.PutWithEpoch(tx, "x", 1, 5)
				return err
			})
			if err := db.Update(func(tx *Tx) error { return c.write(tx, revision) }); !errors.Is(err, c.want) {
				t.Fatalf("error %v, want %v", err, c.want)
			}
			view(t, db, func(tx *Tx) error {
				row, err := table.Get(tx, "x")
				if c.value == 0 {
					wantErr(t, err, ErrNotFound, "numbers", `"x"`)
				} else if err != nil || row.Value != c.value || row.Epoch != c.epoch {
					t.Errorf("row %+v, %v", row, err)
				}
				return nil
			})
		})
	}
}

func TestRevisionsNeverRepeat(t *testing.T) {
	path := t.TempDir() + "/test.db"
	other := NewTable[string]("other")
	last := uint64(0)
	for range 3 {
		db := openTest(t, path)
		update(t, db, func(tx *Tx) error {
			for i := range 5 {
				a, err1 := guests.Put(tx, fmt.Sprint(i), guest{})
				b, err2 := other.Put(tx, "same", "x")
				err3 := other.Delete(tx, "same")
				if a <= last || b <= a {
					t.Errorf("revisions %d, %d after %d", a, b, last)
				}
				last = b
				if err := errors.Join(err1, err2, err3); err != nil {
					return err
				}
			}
			return nil
		})
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestFailedUpdateLeavesNothing(t *testing.T) {
	db := newTest(t)
	put(t, db, "a", guest{CPUs: 1})
	stop := errors.New("stop")
	err := db.Update(func(tx *Tx) error {
		_, err := guests.Put(tx, "a", guest{CPUs: 2})
		return errors.Join(err, stop)
	})
	wantErr(t, err, stop)
	func() {
		defer func() {
			if p := recover(); p != "mine" {
				t.Errorf("recovered %v, want the caller's own panic", p)
			}
		}()
		_ = db.Update(func(tx *Tx) error {
			_, _ = guests.Put(tx, "a", guest{CPUs: 3})
			panic("mine")
		})
	}()
	if got := get(t, db, "a").Value.CPUs; got != 1 {
		t.Errorf("value %d", got)
	}
}

func TestList(t *testing.T) {
	db := newTest(t)
	table := NewTable[int]("t")
	view(t, db, func(tx *Tx) error {
		if rows, err := table.List(tx, ""); err != nil || len(rows) != 0 {
			t.Errorf("a table never written: %v, %v", rows, err)
		}
		return nil
	})
	update(t, db, func(tx *Tx) error {
		for i, key := range []string{"b/2", "a/1", "b/1", "b/10", "c", "b"} {
			if _, err := table.Put(tx, key, i); err != nil {
				return err
			}
		}
		return nil
	})
	for _, run := range []func(func(*Tx) error) error{db.View, db.Update} {
		_ = run(func(tx *Tx) error {
			for prefix, want := range map[string]string{"": "a/1 b b/1 b/10 b/2 c", "b/": "b/1 b/10 b/2", "c": "c", "x": ""} {
				rows, err := table.List(tx, prefix)
				var listed []string
				for _, r := range rows {
					listed = append(listed, r.Key)
				}
				if err != nil || strings.Join(listed, " ") != want {
					t.Errorf("prefix %q: %v, want %s (%v)", prefix, listed, want, err)
				}
			}
			return nil
		})
	}
}

// Rows can be deleted and written during iteration.
func TestWritesDuringIteration(t *testing.T) {
	db := newTest(t)
	table := NewTable[string]("t")
	update(t, db, func(tx *Tx) error {
		for i := range 500 {
			if _, err := table.Put(tx, fmt.Sprintf("%04d", i), strings.Repeat("x", i)); err != nil {
				return err
			}
		}
		return nil
	})
	var seen []string
	update(t, db, func(tx *Tx) error {
		for row, err := range table.ScanPrefix(tx, "") {
			if err != nil {
				return err
			}
			seen = append(seen, row.Key)
			if len(seen)%2 == 0 {
				err = table.Delete(tx, row.Key)
			} else {
				_, err = table.Put(tx, row.Key, strings.Repeat("y", 1000))
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if len(seen) != 500 || !slices.IsSorted(seen) {
		t.Errorf("saw %d rows", len(seen))
	}
}

func TestDamagedRowDoesNotAffectOthers(t *testing.T) {
	db := newTest(t)
	for _, key := range []string{"a", "b", "c"} {
		put(t, db, key, guest{Name: key})
	}
	// Copy a valid record to another key, for which its checksum is wrong.
	update(t, db, func(tx *Tx) error {
		b := tx.bolt.Bucket(guests.bucket)
		return b.Put([]byte("b"), slices.Clone(b.Get([]byte("a"))))
	})
	view(t, db, func(tx *Tx) error {
		_, err := guests.Get(tx, "b")
		wantErr(t, err, ErrCorrupt, "table guests", `"b"`)
		_, err = guests.List(tx, "")
		wantErr(t, err, ErrCorrupt)
		var seen []string
		for row, err := range guests.ScanPrefix(tx, "") {
			seen = append(seen, fmt.Sprint(row.Key, row.Value.Name, err != nil))
		}
		if got := strings.Join(seen, " "); got != "aafalse btrue ccfalse" {
			t.Errorf("saw %s", got)
		}
		return nil
	})
	wantErr(t, db.check(), ErrCorrupt, `"b"`)
	update(t, db, func(tx *Tx) error { return guests.Delete(tx, "b") })
}

func TestMisuse(t *testing.T) {
	db := newTest(t)
	var leaked *Tx
	err := db.View(func(tx *Tx) error { leaked = tx; _, err := guests.Put(tx, "a", guest{}); return err })
	wantErr(t, err, ErrReadOnly, "guests")
	_, err = guests.Get(leaked, "a")
	wantErr(t, err, ErrClosed)
	_, err = guests.List(leaked, "")
	wantErr(t, err, ErrClosed)
	_, err = NewLog[int]("l").Append(leaked, 1)
	wantErr(t, err, ErrClosed)
	for _, key := range []string{"", strings.Repeat("k", bolt.MaxKeySize+1)} {
		if err := db.Update(func(tx *Tx) error { _, err := guests.Put(tx, key, guest{}); return err }); err == nil || !strings.Contains(err.Error(), "key") {
			t.Errorf("key of %d bytes: %v", len(key), err)
		}
		view(t, db, func(tx *Tx) error { _, err := guests.Get(tx, key); wantErr(t, err, ErrNotFound); return nil })
	}
	bad := NewTable[chan int]("bad")
	if err := db.Update(func(tx *Tx) error { _, err := bad.Put(tx, "x", make(chan int)); return err }); err == nil {
		t.Error("a value that cannot be encoded was stored")
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	wantErr(t, db.Update(func(*Tx) error { return nil }), ErrClosed, db.path)
	wantErr(t, db.View(func(*Tx) error { return nil }), ErrClosed)
	if err := db.Close(); err != nil {
		t.Errorf("second Close: %v", err)
	}
}

func TestUpdateIfChangedSkipsEmptyCommit(t *testing.T) {
	db := newTest(t)
	commits := func() (id int) {
		view(t, db, func(tx *Tx) error { id = tx.bolt.ID(); return nil })
		return id
	}
	before := commits()
	if err := db.UpdateIfChanged(func(tx *Tx) error { _, err := guests.List(tx, ""); return err }); err != nil || commits() != before {
		t.Errorf("reading: %v, %d commits", err, commits()-before)
	}
	if err := db.UpdateIfChanged(func(tx *Tx) error { _, err := guests.Put(tx, "a", guest{}); return err }); err != nil {
		t.Fatal(err)
	}
	view(t, db, func(tx *Tx) error { _, err := guests.Get(tx, "a"); return err })
}

func TestCacheDecodesOnlyChangedRows(t *testing.T) {
	db, err := Open(filepath.Join(t.TempDir(), "db"), Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	table, cache := NewTable[string]("t"), Cache[string]{}
	put := func(tx *Tx, key, value string) error { _, err := table.Put(tx, key, value); return err }
	after := func(change func(*Tx) error) (rows map[string]*Row[string], changed bool) {
		t.Helper()
		err := errors.Join(db.Update(change), db.View(func(tx *Tx) (err error) {
			rows, changed, err = cache.Refresh(tx, table)
			return err
		}))
		if err != nil {
			t.Fatal(err)
		}
		return rows, changed
	}
	first, changed := after(func(tx *Tx) error { return errors.Join(put(tx, "a", "1"), put(tx, "b", "2")) })
	if !changed || len(first) != 2 {
		t.Fatal(first, changed)
	}
	if _, changed := after(func(*Tx) error { return nil }); changed {
		t.Error("an empty commit counts as a change")
	}
	second, changed := after(func(tx *Tx) error { return put(tx, "b", "3") })
	if !changed || second["a"] != first["a"] || second["b"].Value != "3" || first["b"].Value != "2" {
		t.Error(first, second, changed)
	}
	if third, changed := after(func(tx *Tx) error { return table.Delete(tx, "a") }); !changed || len(third) != 1 {
		t.Error(third, changed)
	}
}
