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

func (r *Replica) besidePath() string { return r.ramPath(r.fileName(Begin{}, "record")) }

// canCommitVolatile reports whether a staged checkpoint can be committed with a volatile record.
// The caller holds the commit lock.
func (r *Replica) mayBeBeside(s *staged) bool {
	return s.begin.Awaited && s.delta != nil && s.begin.Epoch == r.rec.Floor && r.rec.Rolling == 0
}

// writeRecord writes next as the durable record, which supersedes any volatile record.
func (r *Replica) writeRecord(next *record) error {
	err := r.files.writeRecord(r.cfg.Dir, next)
	if err == nil {
		r.beside = false
	}
	return err
}

// writeVolatile writes next as the volatile record. A failure leaves the old record in effect.
func (r *Replica) writeBeside(next *record) error {
	if !r.beside {
		if err := r.goBeside(); err != nil {
			return err
		}
	}
	return r.placeBeside(next)
}

func (r *Replica) placeBeside(rec *record) error {
	data, err := rec.encode()
	if err != nil {
		return err
	}
	return r.files.place(r.besidePath(), data, nil)
}

// switchToVolatile copies the current record to tmpfs and makes the durable record point to the
// copy.
func (r *Replica) goBeside() error {
	if err := r.placeBeside(r.rec); err != nil {
		return err
	}
	said, without := *r.rec, *r.rec.Commit
	without.BootID = ""
	said.Commit, said.Before, said.Beside = &without, nil, true
	if err := r.files.writeRecord(r.cfg.Dir, &said); err != nil {
		return err
	}
	r.beside = true
	return nil
}

// readVolatile returns the volatile record that a durable record points to. If there is no volatile
// record from this boot, readVolatile returns the durable record, which has no memory.
func (r *Replica) readBeside(durable *record) *record {
	durable.Beside = false
	rec, err := readRecordFile(r.besidePath())
	if err == nil && (rec.Commit == nil || rec.Commit.BootID != r.cfg.BootID || rec.Floor != durable.Floor) {
		err = errors.New("it is of an earlier boot")
	}
	if err != nil {
		r.cfg.Log.Info("the last checkpoint went with this host's memory", "guest", r.cfg.Name, "reason", err)
		return durable
	}
	r.beside = true
	return rec
}
