package store

import (
	"bytes"
	"errors"
	"fmt"
)

// ErrBusy means that a reader may still need the free pages.
var ErrBusy = errors.New("a transaction is reading")

// EraseFreePages overwrites with zeroes what remains in the file of changed and deleted records. It fails with ErrBusy
// during a View.
//
// bbolt's Compact would make a new file. That leaves the old blocks on the drive, and a node takes a new file for a copy of itself.
func (db *DB) EraseFreePages() error {
	err := db.Update(func(tx *Tx) error { // the commit syncs the zeroes, and replaces the meta page that refers to erased pages
		if db.readers.Load() > 0 { // any later reader sees the last commit, which uses no free page
			return ErrBusy
		}

		for id := range int(tx.bolt.Size() / pageSize) {
			info, err := tx.bolt.Page(id)
			if err == nil && info.Type == "free" {
				err = db.erasePage(id)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("erase the free pages of %s: %w", db.path, err)
	}
	return nil
}

var zeroPage = make([]byte, pageSize)

func (db *DB) erasePage(id int) error {
	page := make([]byte, pageSize)
	offset := int64(id) * pageSize
	_, err := db.file.ReadAt(page, offset)
	if err != nil || bytes.Equal(page, zeroPage) {
		return err
	}

	_, err = db.file.WriteAt(zeroPage, offset)
	return err
}
