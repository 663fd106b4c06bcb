package mirror

import (
	"path/filepath"
	"time"

	"vmctl/node/replication/undo"
)

// A replica's identity file records one of three states for its disks:
//   - consistent: as far as the guest can tell, its disks once had this content.
//   - preserved (PreResyncTime): a resync is in progress, and the pre-resync undo log has the last
//     consistent content.
//   - inconsistent: neither of the above.

// ReplicaConsistency describes the consistency of a replica's disks.
type ReplicaConsistency struct {
	Consistent          bool // the disks are consistent as they are
	Replicating         bool // an owner's stream is being applied
	HasPreResyncContent bool // a resync is incomplete, and an undo log can restore the consistent content as of Time
	// Unflushed is set if a sync has failed, or if this host lost power while release 0.3.0 or an earlier
	// one was writing to a consistent replica. Any writes from the second before Time may be missing.
	Unflushed bool
	// Crashed is set if this host crashed or lost power while the disks were being written. They are consistent,
	// but may lack writes that the guest was not promised yet.
	Crashed      bool
	Time         time.Time // time of the newest consistent content; zero if there is none
	UndoLogBytes int64     // size of the undo logs that preserve the consistent content
}

// Consistency returns the recorded consistency state, or the zero value if i is nil.
func (i *ReplicaStateFile) Consistency() ReplicaConsistency {
	if i == nil {
		return ReplicaConsistency{}
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	c := ReplicaConsistency{
		Consistent:          i.rec.Consistent,
		HasPreResyncContent: i.rec.PreResyncTime != 0,
		Unflushed:           i.rec.unflushed != 0 || i.rec.SyncFailedAt != 0,
		Crashed:             i.rec.crashed,
	}
	switch {
	case c.HasPreResyncContent:
		c.Time = time.Unix(0, i.rec.PreResyncTime)
	case c.Consistent:
		c.Time = time.Unix(0, i.rec.CurrentUntil)
	case c.Unflushed:
		c.Time = time.Unix(0, max(i.rec.unflushed, i.rec.SyncFailedAt))
	}
	return c
}

// SetConsistent durably records that the disks are consistent as of the given time, and that no
// earlier content is preserved.
func (i *ReplicaStateFile) SetConsistent(asOf time.Time) error {
	return i.update(func(rec *identityRecord) {
		rec.Consistent, rec.PreResyncTime, rec.CurrentUntil = true, 0, asOf.UnixNano()
	})
}

// SetPreResyncContentPreserved durably records that an undo log preserves the consistent content from
// the given time, and that the disks themselves are about to become inconsistent.
func (i *ReplicaStateFile) SetPreResyncContentPreserved(asOf time.Time) error {
	return i.update(func(rec *identityRecord) {
		rec.Consistent, rec.PreResyncTime = false, asOf.UnixNano()
	})
}

// SetInconsistent durably records that the disks are inconsistent and that no earlier content is
// preserved. It works on a full disk.
func (i *ReplicaStateFile) SetInconsistent() error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.rec.Consistent && i.rec.PreResyncTime == 0 {
		return nil
	}
	i.rec.Consistent, i.rec.PreResyncTime = false, 0
	if err := i.writeOrRemove(); err != nil {
		return err
	}
	if i.stale { // the file was removed, which also means that no content is preserved
		return i.files.SyncDir(filepath.Dir(i.path))
	}
	return nil
}

// update applies change to the record. It rewrites the identity file if the file may be out of date
// or the consistency state has changed.
func (i *ReplicaStateFile) update(change func(*identityRecord)) error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	before := i.rec
	change(&i.rec)
	if !i.stale && i.rec.Consistent == before.Consistent && i.rec.PreResyncTime == before.PreResyncTime {
		return nil
	}
	if err := i.write(); err != nil {
		i.rec = before // the write failed, so the file's content is unknown; i.stale is set
		return err
	}
	return nil
}

// lastConsistentTime returns the time of a consistent replica's content: the recorded time or the
// last write to an image, whichever is later.
func (i *ReplicaStateFile) lastConsistentTime(disks map[string]*undo.Disk) (time.Time, error) {
	last := i.Consistency().Time
	for _, disk := range disks {
		written, err := disk.ModTime()
		if err != nil {
			return last, err
		}
		if written.After(last) {
			last = written
		}
	}
	return last, nil
}
