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

// SchemaMigration upgrades the file by one schema version. It runs once per file, including new
// files, in the same transaction that stores the new version number.
type SchemaMigration struct {
	Name string // for the log, such as "split node out of guest"
	Run  func(*Tx) error
}

// fileFormat is the version of this package's bucket and record layout.
const fileFormat = 1

// featureFormat has the layout of fileFormat. It marks a file that requires features, because
// releases that predate features check only the format.
const featureFormat = 2

var (
	systemBucket = []byte("store")
	formatKey    = []byte("format")
	schemaKey    = []byte("schema")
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

// upgrade rejects a file of a newer version before anything is written. For an older file, it takes
// a backup and then runs the pending migrations.
func (db *DB) upgrade(schema []SchemaMigration, current meta) error {
	version, empty, err := db.version()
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
	if version == len(schema) {
		return nil
	}
	if !empty {
		if err := db.backupTo(backupName(db.path, version)); err != nil {
			return fmt.Errorf("before the upgrade from version %d: %w", version, err)
		}
	}
	for ; version < len(schema); version++ {
		m := schema[version]
		err := db.Update(func(tx *Tx) error {
			if err := m.Run(tx); err != nil {
				return err
			}
			return setVersion(tx.bolt, version+1)
		})
		if err != nil {
			return fmt.Errorf("%s: migration %d (%s): %w; the file remains at version %d", db.path, version+1, m.Name, err, version)
		}
		db.log.Info("store: migrated", "path", db.path, "version", version+1, "migration", m.Name)
	}
	return nil
}

func backupName(path string, version int) string { return fmt.Sprintf("%s.v%d.bak", path, version) }

// version returns the file's schema version, and whether the file has never held a table or log.
func (db *DB) version() (version int, empty bool, err error) {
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
		version, empty = number, true
		return tx.bolt.ForEach(func(bucket []byte, _ *bolt.Bucket) error {
			empty = empty && bytes.Equal(bucket, systemBucket)
			return nil
		})
	})
	return version, empty, err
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
