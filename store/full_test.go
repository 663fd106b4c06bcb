package store

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
)

// smallDisk mounts a tmpfs of the given size and returns its path.
func smallDisk(t *testing.T, size string) string {
	t.Helper()
	needtest.Root(t)
	dir := t.TempDir()
	if err := unix.Mount("store-test", dir, "tmpfs", 0, "size="+size); err != nil {
		t.Fatalf("mount: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
	return dir
}

// fill uses up the remaining free space with a file, and returns the file's path.
func fill(t *testing.T, dir string) string {
	t.Helper()
	path := filepath.Join(dir, "filler")
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	for err == nil {
		_, err = f.Write(make([]byte, 4096))
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestFullDisk(t *testing.T) {
	dir := smallDisk(t, "1m")
	path := filepath.Join(dir, "test.db")
	db := openTest(t, path)
	// Write transactions with large and small rows until the disk is full.
	var before map[string]string
	var err error
	n := 0
	for ; err == nil; n++ {
		before = contents(t, db)
		err = db.Update(func(tx *Tx) error {
			for i := range 5 {
				if _, err := guests.Put(tx, fmt.Sprint(n, i), guest{Blob: make([]byte, 3000*i)}); err != nil {
					return err
				}
			}
			return nil
		})
	}
	wantErr(t, err, ErrFull, path, "nothing was stored")
	if n < 10 {
		t.Errorf("full after %d transactions", n)
	}
	for range 3 { // the store stays readable and consistent while the disk is full
		filler := fill(t, dir)
		if !reflect.DeepEqual(contents(t, db), before) {
			t.Fatal("the failed transaction was partly or fully applied")
		}
		if err := db.check(); err != nil {
			t.Fatal(err)
		}
		wantErr(t, db.Update(largeChange), ErrFull)
		wantErr(t, db.backupTo(filepath.Join(dir, "backup")), ErrFull)
		_, err := Open(filepath.Join(dir, "new.db"), Options{})
		wantErr(t, err, ErrFull, "new.db")
		entries, err := os.ReadDir(dir)
		if err != nil || len(entries) != 2 {
			t.Errorf("left behind: %v (%v)", entries, err)
		}
		if err := os.Remove(filler); err != nil {
			t.Fatal(err)
		}
	}
	// The store also opens on a full disk, and accepts writes again once there is space.
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	filler := fill(t, dir)
	db = openTest(t, path)
	if !reflect.DeepEqual(contents(t, db), before) {
		t.Fatal("the content changed after reopening")
	}
	_ = os.Remove(filler)
	if err := unix.Mount("store-test", dir, "tmpfs", unix.MS_REMOUNT, "size=4m"); err != nil {
		t.Fatal(err)
	}
	update(t, db, largeChange)
	if len(contents(t, db)) <= len(before) {
		t.Error("the change was not stored")
	}
}

// No migration runs if the backup before it cannot be written.
func TestFullDiskBeforeAMigration(t *testing.T) {
	dir := smallDisk(t, "1m")
	path := filepath.Join(dir, "test.db")
	db := openTest(t, path)
	put(t, db, "a", guest{})
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	before, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	filler := fill(t, dir)
	schema := []SchemaMigration{{Name: "one", Run: largeChange}}
	_, err = Open(path, Options{Schema: schema})
	wantErr(t, err, ErrFull, "test.db.v0.bak")
	if after, err := os.ReadFile(path); err != nil || !reflect.DeepEqual(before, after) {
		t.Errorf("the file has changed (%v)", err)
	}
	_ = os.Remove(filler)
	openTest(t, path, schema...)
}
