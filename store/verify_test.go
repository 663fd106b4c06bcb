package store

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// sample returns a store file that has branch pages, overflow pages, free pages and an inline
// bucket.
func sample(t testing.TB, dir string) []byte {
	t.Helper()
	path := filepath.Join(dir, "sample.db")
	db, err := Open(path, Options{})
	if err != nil {
		t.Fatal(err)
	}
	for i := range 6 {
		err = errors.Join(err, db.Update(func(tx *Tx) error {
			for j := range 30 {
				name := fmt.Sprint(i, j)
				if _, err := guests.Put(tx, name, guest{Name: name, Blob: make([]byte, j*20+j/29*10000)}); err != nil {
					return err
				}
			}
			_, err := NewLog[string]("inline").Append(tx, "e")
			return err
		}))
	}
	if err := errors.Join(err, db.check(), db.Close()); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return bytes.TrimRight(data, "\x00")
}

// tryDamaged opens a damaged file and exercises it. The file or individual rows may be rejected,
// but any value returned must be the one that was stored.
func tryDamaged(t *testing.T, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	if rest := len(data) % pageSize; rest != 0 {
		if err := os.Truncate(path, int64(len(data)+pageSize-rest)); err != nil {
			t.Fatal(err)
		}
	}
	db, err := Open(path, Options{})
	if err != nil {
		if !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrSchema) {
			t.Fatalf("got %v, want ErrCorrupt or ErrSchema", err)
		}
		if errors.Is(err, ErrCorrupt) && (!strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "backup")) {
			t.Fatalf("the error does not mention the path and a backup: %v", err)
		}
		return
	}
	defer func() { _ = db.Close() }()
	_ = db.check()
	if err := db.View(func(tx *Tx) error {
		for row, err := range guests.ScanPrefix(tx, "") {
			if err == nil && row.Key != row.Value.Name {
				t.Fatalf("row %q holds %q", row.Key, row.Value.Name)
			}
		}
		_, err := NewLog[string]("inline").EntriesAfter(tx, 0, 0)
		return err
	}); err != nil && !errors.Is(err, ErrCorrupt) {
		t.Fatal(err)
	}
	if err := db.Update(func(tx *Tx) error {
		_, err := guests.Put(tx, "00", guest{Name: "00", Blob: make([]byte, 9000)})
		return err
	}); err != nil && !errors.Is(err, ErrCorrupt) {
		t.Fatal(err)
	}
}

func TestRefusedFiles(t *testing.T) {
	dir := memoryDir(t)
	good := sample(t, dir)
	path := filepath.Join(dir, "refused.db")
	cases := map[string][]byte{
		"empty":               {},
		"text":                []byte("hello"),
		"zeros":               make([]byte, 65536),
		"cut in a meta page":  good[:5000],
		"cut after the metas": good[:2*pageSize],
		"last page missing":   good[:(len(good)-1)/pageSize*pageSize],
		"no meta page":        append(make([]byte, 2*pageSize), good[2*pageSize:]...),
	}
	for name, data := range cases {
		t.Run(name, func(t *testing.T) {
			if err := os.WriteFile(path, data, 0o600); err != nil {
				t.Fatal(err)
			}
			_, err := Open(path, Options{})
			wantErr(t, err, ErrCorrupt, path, "backup")
			if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, data) {
				t.Errorf("the file was changed (%v)", err)
			}
		})
	}
}

// Truncating an open file causes a memory fault in bbolt, which is reported as ErrCorrupt.
func TestFileTruncatedWhileOpen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	db := openTestBroken(t, path)
	for i := range 100 {
		put(t, db, fmt.Sprint(i), guest{Blob: make([]byte, 3000)})
	}
	if err := os.Truncate(path, 2*pageSize); err != nil {
		t.Fatal(err)
	}
	read := func(tx *Tx) error { _, err := guests.List(tx, ""); return err }
	wantErr(t, db.View(read), ErrCorrupt, path)
	wantErr(t, db.View(read), ErrCorrupt)
	wantErr(t, db.Update(largeChange), ErrCorrupt)
	wantErr(t, db.check(), ErrCorrupt)
	closeTest(t, db)
	_, err := Open(path, Options{LockTimeout: -1})
	wantErr(t, err, ErrCorrupt) // not ErrLocked, because Close released the lock
}

// openTestBroken opens a store that the test will corrupt, so there is no final check.
func openTestBroken(t *testing.T, path string) *DB {
	t.Helper()
	db, err := Open(path, Options{})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// FuzzOpen overwrites part of a valid file and truncates it.
func FuzzOpen(f *testing.F) {
	dir := memoryDir(f)
	good := sample(f, dir)
	for at := 0; at < len(good); at += 1777 {
		f.Add(uint32(at), []byte{0xff, 0xff}, uint32(len(good)))
	}
	f.Add(uint32(0), []byte{}, uint32(3*pageSize))
	f.Fuzz(func(t *testing.T, at uint32, patch []byte, length uint32) {
		data := bytes.Clone(good[:min(int(length), len(good))])
		if int(at) < len(data) {
			copy(data[at:], patch)
		}
		tryDamaged(t, filepath.Join(dir, "fuzz.db"), data)
	})
}
