package store

import (
	"errors"
	"path/filepath"
	"testing"
)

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
