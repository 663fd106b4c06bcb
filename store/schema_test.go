package store

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// step returns a migration that adds a row with the migration's name.
func step(name string) SchemaMigration {
	return SchemaMigration{Name: name, Run: func(tx *Tx) error {
		_, err := guests.Create(tx, name, guest{Name: name})
		return err
	}}
}

func closeTest(t *testing.T, db *DB) {
	t.Helper()
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
}

func keys(t *testing.T, db *DB) string {
	t.Helper()
	var all []string
	view(t, db, func(tx *Tx) error {
		rows, err := guests.List(tx, "")
		for _, r := range rows {
			all = append(all, r.Key)
		}
		return err
	})
	return strings.Join(all, " ")
}

func exists(path string) bool { _, err := os.Stat(path); return err == nil }

func TestMigrations(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	db := openTest(t, path, step("1"))
	put(t, db, "own", guest{})
	closeTest(t, db)
	if exists(path + ".v0.bak") {
		t.Error("a new file was backed up")
	}

	// Two further migrations each run once, in order, after a single backup.
	for range 2 {
		db = openTest(t, path, step("1"), step("2"), step("3"))
		if got := keys(t, db); got != "1 2 3 own" {
			t.Errorf("rows %s", got)
		}
		closeTest(t, db)
	}
	if !exists(path+".v1.bak") || exists(path+".v2.bak") || exists(path+".v3.bak") {
		t.Error("want exactly one backup, of version 1")
	}
	back := openTest(t, path+".v1.bak", step("1"))
	if got := keys(t, back); got != "1 own" {
		t.Errorf("rows of the backup: %s", got)
	}
}

func compatibleStep(name string) SchemaMigration {
	m := step(name)
	m.IsCompatible = true
	return m
}

func TestCompatibleMigrationAllowsADowngrade(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	db := openTest(t, path)
	put(t, db, "own", guest{})
	closeTest(t, db)

	// A step fails if it runs again.
	for _, schema := range [][]SchemaMigration{{compatibleStep("1")}, nil, {compatibleStep("1")}} {
		db = openTest(t, path, schema...)
		if got := keys(t, db); got != "1 own" {
			t.Errorf("rows %s", got)
		}
		closeTest(t, db)
	}
	if exists(path + ".v0.bak") {
		t.Error("the file was backed up")
	}

	closeTest(t, openTest(t, path, compatibleStep("1"), step("2"), compatibleStep("3")))
	closeTest(t, openTest(t, path, compatibleStep("1"), step("2")))
	_, err := Open(path, Options{Schema: []SchemaMigration{compatibleStep("1")}})
	wantErr(t, err, ErrSchema, "version 2", "test.db.v1.bak")
	if !exists(path + ".v1.bak") {
		t.Error("the backup that the error names is missing")
	}
}

func TestCompatibleMigrationWaitsWhileTheDiskIsFull(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	full := SchemaMigration{Name: "1", Run: func(*Tx) error { return ErrFull }, IsCompatible: true}
	closeTest(t, openTest(t, path, full, compatibleStep("2")))

	_, err := Open(path, Options{Schema: []SchemaMigration{full, step("2")}})
	wantErr(t, err, ErrFull, "migration 1")

	db := openTest(t, path, compatibleStep("1"), compatibleStep("2"))
	if got := keys(t, db); got != "1 2" {
		t.Errorf("rows %s", got)
	}
}

func TestAFailedMigrationChangesNothing(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	closeTest(t, openTest(t, path, step("1")))
	boom := errors.New("boom")
	bad := SchemaMigration{Name: "spoil", Run: func(tx *Tx) error { return errors.Join(guests.Delete(tx, "1"), boom) }}
	_, err := Open(path, Options{Schema: []SchemaMigration{step("1"), step("2"), bad}})
	wantErr(t, err, boom, "migration 3", "spoil", "version 2", path)
	// The file is unlocked and at the version of the last successful migration.
	db := openTest(t, path, step("1"), step("2"))
	if got := keys(t, db); got != "1 2" {
		t.Errorf("rows %s", got)
	}
	closeTest(t, db)
	db = openTest(t, path, step("1"), step("2"), step("3"))
	if !exists(path + ".v2.bak") {
		t.Error("no backup of version 2")
	}
	if got := keys(t, db); got != "1 2 3" {
		t.Errorf("rows %s", got)
	}
}

func TestNewerFileIsNotModified(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "test.db")
	closeTest(t, openTest(t, path, step("1"), step("2"), step("3")))
	before, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	stat, _ := os.Stat(path)
	_, err = Open(path, Options{Schema: []SchemaMigration{step("1")}})
	wantErr(t, err, ErrSchema, path, "version 3", "up to 1", "test.db.v1.bak")
	after, err := os.ReadFile(path)
	if err != nil || !bytes.Equal(before, after) {
		t.Errorf("the file has changed (%v)", err)
	}
	if now, _ := os.Stat(path); now.ModTime() != stat.ModTime() {
		t.Error("the file was written to")
	}
	if entries, _ := os.ReadDir(dir); len(entries) != 1 {
		t.Errorf("left behind: %v", entries)
	}
	openTest(t, path, step("1"), step("2"), step("3"))
}

func TestANewerFormatIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	db := openTest(t, path)
	update(t, db, func(tx *Tx) error { return tx.bolt.Bucket(systemBucket).Put(formatKey, []byte("3")) })
	closeTest(t, db)
	_, err := Open(path, Options{})
	wantErr(t, err, ErrSchema, "file format is 3")
}

func TestARequiredFeatureMustBeKnown(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	db := openTest(t, path)
	update(t, db, func(tx *Tx) error { return tx.RequireFeature("seats") })
	closeTest(t, db)
	_, err := Open(path, Options{Features: []string{"other"}})
	wantErr(t, err, ErrSchema, `feature "seats"`)
	db, err = Open(path, Options{Features: []string{"seats"}, Schema: []SchemaMigration{step("1")}})
	if err != nil {
		t.Fatal(err)
	}
	closeTest(t, db)
	_, err = Open(path, Options{Schema: []SchemaMigration{step("1")}})
	wantErr(t, err, ErrSchema, `feature "seats"`) // a migration keeps the requirement
}

// The corruption error advises against restoring a backup, whose missing votes could let a guest
// run twice.
func TestCorruptionErrorWarnsAgainstBackups(t *testing.T) {
	path := filepath.Join(t.TempDir(), "test.db")
	if err := os.WriteFile(path, bytes.Repeat([]byte("no database "), 4096), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Open(path, Options{})
	wantErr(t, err, ErrCorrupt, path, "move the file away", "no backup in its place")
}
