package store

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

// WriteTo writes a consistent copy of the database to w while the DB is in use. The copy is a valid
// store file. A slow w delays page reuse but never blocks other transactions.
func (db *DB) WriteTo(w io.Writer) (n int64, err error) {
	err = db.View(func(tx *Tx) error {
		n, err = tx.bolt.WriteTo(w)
		return err
	})
	if err != nil {
		return n, fmt.Errorf("copy store %s: %w", db.path, err)
	}
	return n, nil
}

// backupTo writes a consistent copy to path with mode 0600, replacing any existing file. The copy
// appears under that name only after it has been synced and verified.
func (db *DB) backupTo(path string) error {
	db.backups.Lock()
	defer db.backups.Unlock()
	if err := db.backup(path); err != nil {
		return fmt.Errorf("back up store %s to %s: %w", db.path, path, explainFull(err, path))
	}
	return nil
}

func (db *DB) backup(path string) (err error) {
	if source, err := db.file.Stat(); err != nil {
		return err
	} else if target, err := os.Stat(path); err == nil && os.SameFile(source, target) {
		return errors.New("the destination is the store itself, choose another file")
	}
	db.removeStale(path)
	temp, err := os.CreateTemp(filepath.Dir(path), tempPattern(path))
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, temp.Close())
		if err != nil {
			_ = os.Remove(temp.Name())
		}
	}()
	if _, err := db.WriteTo(temp); err != nil {
		return err
	}
	if err := temp.Sync(); err != nil {
		return err
	}
	if _, err := verifyFile(temp); err != nil {
		return fmt.Errorf("the copy fails verification: %w", err)
	}
	if err := os.Rename(temp.Name(), path); err != nil {
		return err
	}
	return syncDir(filepath.Dir(path))
}
