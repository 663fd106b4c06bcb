package store

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	bolt "go.etcd.io/bbolt"
)

// SchemaMigration converts stored data. It runs once per file, including new files, in the same
// transaction that records that it has run.
type SchemaMigration struct {
	Name string // for the log, such as "split node out of guest"
	Run  func(*Tx) error
	// IsCompatible says that programs work with the data both before and after the migration. It then
	// leaves the schema version alone, so that it prevents no downgrade, and it can wait while the disk is full.
	IsCompatible bool
}

// fileFormat is the version of this package's bucket and record layout.
const fileFormat = 1

// featureFormat has the layout of fileFormat. It marks a file that requires features, because
// releases that predate features check only the format.
const featureFormat = 2

var (
	systemBucket = []byte("store")
	formatKey    = []byte("format")
	schemaKey    = []byte("schema")   // how many migrations a program must know
	migratedKey  = []byte("migrated") // how many have run
	featuresKey  = []byte("features")
)

// RequireFeature marks the file, so that only a program that lists the feature in Options.Features
// opens it. It is for data that only some installations have, where a migration would keep all of
// them from a downgrade.
func (tx *Tx) RequireFeature(name string) error {
	b, err := tx.write(systemBucket)
	if err != nil {
		return err
	}
	features := strings.Fields(string(b.Get(featuresKey)))
	if !slices.Contains(features, name) {
		features = append(features, name)
	}
	return errors.Join(b.Put(featuresKey, []byte(strings.Join(features, " "))), b.Put(formatKey, []byte(strconv.Itoa(featureFormat))))
}

// upgrade rejects a file of a newer version before anything is written, and runs the pending migrations.
func (db *DB) upgrade(schema []SchemaMigration, current meta) error {
	version, migrated, empty, err := db.version()
	if err != nil {
		return err
	}
	if version > len(schema) {
		return fmt.Errorf("%s has %w: it is of version %d, this vmctl knows up to %d; install the vmctl that wrote it. "+
			"The backup %s is safe only if nothing has run since the upgrade", db.path, ErrSchema, version, len(schema), backupName(db.path, len(schema)))
	}
	if err := db.syncMetaPage(current); err != nil {
		return err
	}
	if migrated >= len(schema) {
		return nil
	}

	needsBackup := slices.ContainsFunc(schema[migrated:], func(m SchemaMigration) bool { return !m.IsCompatible })
	if needsBackup && !empty {
		if err := db.backupTo(backupName(db.path, migrated)); err != nil {
			return fmt.Errorf("before the upgrade from version %d: %w", migrated, err)
		}
	}

	err = db.migrate(schema, migrated)
	if errors.Is(err, ErrFull) && !needsBackup { // running guests depend on the agent's start
		db.log.Warn("store: a migration waits for the next start", "error", err)
		return nil
	}
	return err
}

// migrate runs the migrations after the first done ones.
func (db *DB) migrate(schema []SchemaMigration, done int) error {
	for ; done < len(schema); done++ {
		m := schema[done]
		err := db.Update(func(tx *Tx) error {
			if err := m.Run(tx); err != nil {
				return err
			}
			return tx.markMigrated(done+1, m.IsCompatible)
		})
		if err != nil {
			return fmt.Errorf("%s: migration %d (%s): %w; the file remains at version %d", db.path, done+1, m.Name, err, done)
		}
		db.log.Info("store: migrated", "path", db.path, "version", done+1, "migration", m.Name)
	}
	return nil
}

func (tx *Tx) markMigrated(count int, isCompatible bool) error {
	b, err := tx.write(systemBucket)
	if err != nil {
		return err
	}
	err = b.Put(migratedKey, []byte(strconv.Itoa(count)))
	if err != nil || isCompatible {
		return err
	}
	return setVersion(tx.bolt, count)
}

func backupName(path string, version int) string { return fmt.Sprintf("%s.v%d.bak", path, version) }

// version returns the file's schema version, how many migrations have run, and whether the file has never held a table or log.
func (db *DB) version() (version, migrated int, empty bool, err error) {
	err = db.View(func(tx *Tx) error {
		b := tx.bolt.Bucket(systemBucket)
		if b == nil {
			return fmt.Errorf("%s: %w: it is a database of another program", db.path, ErrSchema)
		}
		format, err1 := strconv.Atoi(string(b.Get(formatKey)))
		number, err2 := strconv.Atoi(string(b.Get(schemaKey)))
		if err := errors.Join(err1, err2); err != nil || number < 0 {
			return corruptError(db.path, "its version cannot be read (%v)", err)
		}
		if format != fileFormat && format != featureFormat {
			return fmt.Errorf("%s has %w: its file format is %d, this vmctl knows %d; install the vmctl that wrote it",
				db.path, ErrSchema, format, fileFormat)
		}
		for _, feature := range strings.Fields(string(b.Get(featuresKey))) {
			if !slices.Contains(db.features, feature) {
				return fmt.Errorf("%s has %w: it requires the feature %q; install the vmctl that wrote it", db.path, ErrSchema, feature)
			}
		}
		migrated, _ = strconv.Atoi(string(b.Get(migratedKey))) // missing before the first migration
		migrated = max(migrated, number)
		version, empty = number, true
		return tx.bolt.ForEach(func(bucket []byte, _ *bolt.Bucket) error {
			empty = empty && bytes.Equal(bucket, systemBucket)
			return nil
		})
	})
	return version, migrated, empty, err
}

func setVersion(tx *bolt.Tx, version int) error {
	b, err := tx.CreateBucketIfNotExists(systemBucket)
	if err != nil {
		return err
	}
	if b.Get(formatKey) == nil {
		if err := b.Put(formatKey, []byte(strconv.Itoa(fileFormat))); err != nil {
			return err
		}
	}
	return b.Put(schemaKey, []byte(strconv.Itoa(version)))
}

// syncMetaPage forces bbolt's current meta page to disk, in case an earlier process wrote it but
// failed to sync it. Otherwise the disk could still hold the previous state, whose pages the next
// commit would overwrite. The page is written again first, because the kernel marks a page clean
// after a failed sync.
func (db *DB) syncMetaPage(current meta) error {
	page := make([]byte, pageSize)
	offset := int64(current.slot) * pageSize
	if _, err := db.file.ReadAt(page, offset); err != nil {
		return err
	}
	if _, err := db.file.WriteAt(page, offset); err != nil {
		return explainFull(err, db.path)
	}
	if err := db.file.Sync(); err != nil {
		return fmt.Errorf("sync %s: %w, check the disk", db.path, err)
	}
	return nil
}
