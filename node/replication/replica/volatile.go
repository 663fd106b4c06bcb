package replica

import "errors"

// A durable commit costs several disk syncs, and the guest's buffered packets may be waiting for
// it. But a checkpoint cannot be resumed without its memory, which does not survive a host reboot.
// The record can therefore be volatile too: it is stored on tmpfs with the memory, where no sync is
// needed.
//
// Before the first volatile commit, the durable record is changed to point to the volatile record
// and to treat the memory as lost. Neither record alone is a resumable checkpoint. Anything that
// must survive a reboot (an epoch, an invalidation, a rollback, a full image) is written to the
// durable record, which is then authoritative again.

func (r *Replica) volatilePath() string { return r.ramPath(r.fileName(beginMessage{}, "record")) }

// canCommitVolatile reports whether a staged checkpoint can be committed with a record on tmpfs,
// which needs no sync. The caller holds the commit lock.
func (r *Replica) canCommitVolatile(s *staged) bool {
	return s.begin.OutputAwaitsCommit && s.delta != nil && s.begin.Epoch == r.rec.Floor && r.rec.RollbackTarget == 0
}

// writeRecord writes next as the durable record, which supersedes any record on tmpfs.
func (r *Replica) writeRecord(next *record) error {
	err := r.files.writeRecord(r.cfg.Dir, next)
	if err == nil {
		r.volatile = false
	}
	return err
}

// writeVolatile writes next as the volatile record, which is on tmpfs. A failure leaves the old
// record in effect.
func (r *Replica) writeVolatile(next *record) error {
	if !r.volatile {
		if err := r.switchToVolatile(); err != nil {
			return err
		}
	}
	return r.replaceVolatile(next)
}

func (r *Replica) replaceVolatile(rec *record) error {
	data, err := rec.encodeAs(volatileMagic, fastSum)
	if err != nil {
		return err
	}
	return r.files.replaceWith(r.volatilePath(), data, nil)
}

// switchToVolatile copies the current record to tmpfs and makes the durable record point to the
// copy.
func (r *Replica) switchToVolatile() error {
	if err := r.replaceVolatile(r.rec); err != nil {
		return err
	}
	pointer, noMemory := *r.rec, *r.rec.Commit
	noMemory.BootID = ""
	pointer.Commit, pointer.Previous, pointer.Superseded = &noMemory, nil, true
	if err := r.files.writeRecord(r.cfg.Dir, &pointer); err != nil {
		return err
	}
	r.volatile = true
	return nil
}

// readVolatile returns the volatile record that a durable record points to. If there is no volatile
// record from this boot, readVolatile returns the durable record, which has no memory.
func (r *Replica) readVolatile(durable *record) *record {
	durable.Superseded = false
	rec, err := readRecordFile(r.volatilePath())
	if err == nil && (rec.Commit == nil || rec.Commit.BootID != r.cfg.BootID || rec.Floor != durable.Floor) {
		err = errors.New("its record is from an earlier boot")
	}
	if err != nil {
		r.cfg.Log.Info("the last checkpoint was lost with this host's memory", "guest", r.cfg.Name, "reason", err)
		return durable
	}
	r.volatile = true
	return rec
}
