package store

import (
	"fmt"
	"runtime/debug"
	"strings"

	bolt "go.etcd.io/bbolt"
)

// commitFailed classifies the failed commit of transaction id. bbolt writes and syncs the data
// pages first and the meta page last. If the old meta page is still current, nothing was stored.
// Otherwise only the final sync failed: the new state is visible but may not be on disk. Further
// commits would reuse pages that the on-disk state still needs, so the DB stops accepting writes.
func (db *DB) commitFailed(id int, cause error) error {
	visible := -1
	err := db.bolt.View(func(tx *bolt.Tx) error {
		visible = tx.ID()
		return nil
	})
	if err == nil && visible < id {
		return fmt.Errorf("commit to store: %w", explainFull(cause, db.path))
	}
	return db.markBroken(fmt.Errorf("%w: the last write to %s failed (%w), check the disk, then restart this vmctl process",
		ErrUncertain, db.path, cause))
}

// markBroken logs err and makes every later Update return it. If the DB is already broken, the
// first error is kept and returned.
func (db *DB) markBroken(err error) error {
	if !db.broken.CompareAndSwap(nil, &err) {
		return *db.broken.Load()
	}
	db.log.Error("store: rejecting all further writes", "path", db.path, "reason", err)
	return err
}

// recoverDamage returns a function to defer around any code in which bbolt reads the mapped file.
// If isDamage returns true for a panic, the function stores ErrCorrupt in *err and makes the DB
// reject further writes. Other panics propagate.
func (db *DB) recoverDamage(err *error, isDamage func(any) bool) func() {
	before := debug.SetPanicOnFault(true)
	return func() {
		debug.SetPanicOnFault(before)
		if p := recover(); p != nil {
			if !isDamage(p) {
				panic(p)
			}
			*err = db.markBroken(corruptError(db.path, "%v", p))
		}
	}
}

// anyPanic treats every panic as corruption. Use it where only bbolt code runs.
func anyPanic(any) bool { return true }

// damageOnly reports whether a panic indicates a damaged database: a memory fault (an unreadable
// sector, a truncated file) or one of bbolt's own panics. Use it where a panic could also come from
// the caller's code.
func damageOnly(p any) bool {
	switch p := p.(type) {
	case interface{ Addr() uintptr }:
		return true
	case string:
		for _, marker := range []string{"assertion failed: ", "invalid freelist page", " already freed", "bolt.DB.meta()"} {
			if strings.Contains(p, marker) {
				return true
			}
		}
	}
	return false
}
