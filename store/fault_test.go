package store

import (
	"errors"
	"fmt"
	"path/filepath"
	"reflect"
	"strings"
	"syscall"
	"testing"
)

// contents returns all test rows and log entries in the store.
func contents(t *testing.T, db *DB) map[string]string {
	t.Helper()
	all := map[string]string{}
	view(t, db, func(tx *Tx) error {
		for row, err := range guests.ScanPrefix(tx, "") {
			if err != nil {
				return err
			}
			all[row.Key] = fmt.Sprint(row.Revision, row.Epoch, row.Value.Name) + string(row.Value.Blob)
		}
		entries, err := NewLog[string]("events").EntriesAfter(tx, 0, 0)
		for _, e := range entries {
			all[fmt.Sprint("event ", e.Seq)] = e.Value
		}
		return err
	})
	return all
}

// largeChange is a transaction that touches many pages and grows the file.
func largeChange(tx *Tx) error {
	for i := range 40 {
		if _, err := guests.Put(tx, fmt.Sprint(i), guest{Name: "new", Blob: make([]byte, 300*i)}); err != nil {
			return err
		}
	}
	_, err := NewLog[string]("events").Append(tx, strings.Repeat("x", 20000))
	return err
}

// Each system call of a commit is failed in turn, with three different errors. Only a failure of
// the final sync leaves the outcome unknown, and it is reported as ErrUncertain.
func TestEveryCallOfACommitFails(t *testing.T) {
	t.Parallel()
	for _, reason := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT, syscall.EIO} {
		t.Run(reason.Error(), func(t *testing.T) {
			calls := 1
			for fail := 0; fail < calls; fail++ {
				calls = failCall(t, reason, fail)
			}
			if calls < 8 {
				t.Errorf("a commit of %d calls is too small to prove anything", calls)
			}
		})
	}
}

// failCall fails one system call of a commit and returns the total number of calls.
func failCall(t *testing.T, reason syscall.Errno, fail int) int {
	dir := memoryDir(t)
	path := filepath.Join(dir, "test.db")
	db := openTest(t, path)
	put(t, db, "1", guest{Name: "old"})
	before := contents(t, db)
	total, seen := countCalls(t), 0
	var err error
	interpose(t, func(c call) syscall.Errno {
		seen++
		if seen == fail+1 {
			return reason
		}
		return 0
	}, func() { err = db.Update(largeChange) })
	if fail == total-1 {
		wantErr(t, err, ErrUncertain, path, "restart")
		if errors.Is(err, ErrFull) {
			t.Error("an uncertain commit returned ErrFull, which guarantees that nothing was stored")
		}
		wantErr(t, db.Update(largeChange), ErrUncertain)
		contents(t, db) // still readable
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		db = openTest(t, path)
	} else {
		if err == nil || errors.Is(err, ErrUncertain) || errors.Is(err, ErrFull) != (reason != syscall.EIO) {
			t.Fatalf("call %d of %d fails: %v", fail, total, err)
		}
		if now := contents(t, db); !reflect.DeepEqual(now, before) {
			t.Fatalf("call %d of %d failed, but the store changed", fail, total)
		}
	}
	if err := db.check(); err != nil {
		t.Fatalf("call %d of %d fails: %v", fail, total, err)
	}
	update(t, db, largeChange)
	if after := contents(t, db); len(after) < 41 {
		t.Errorf("call %d of %d failed, and only %d records remain", fail, total, len(after))
	}
	return total
}

// countCalls returns the number of system calls that the same commit makes when it succeeds.
func countCalls(t *testing.T) (calls int) {
	db := openTest(t, filepath.Join(memoryDir(t), "count.db"))
	put(t, db, "1", guest{Name: "old"})
	interpose(t, func(call) syscall.Errno { calls++; return 0 }, func() {
		if err := db.Update(largeChange); err != nil {
			t.Error(err)
		}
	})
	return calls
}
