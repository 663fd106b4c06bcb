package replication

import (
	"errors"
	"os"
	"time"

	"vmctl/node/records"
)

// RecordSwitchover fsyncs the disks of a paused or stopped guest and records the checkpoint at
// which the peer took the guest over. The peer continues from the same content, so the local disks
// can later become the replica without being copied. Nothing is recorded if they already have.
func (s *Primary) RecordSwitchover(point records.SwitchoverPoint) {
	err := s.FsyncDisks()
	if err == nil {
		err = s.guest.UpdateLocalState(func(p *records.LocalState) {
			if p.Epoch == point.Epoch {
				p.SwitchedOver, p.SwitchedOverAt = &point, time.Now()
			}
		})
	}
	if err != nil {
		s.guest.Log.Warn("cannot record the switchover; this node will keep an extra copy of the guest's disks", "error", err)
	}
}

// ClearSwitchoverRecord undoes RecordSwitchover when ownership was not transferred after all.
func (s *Primary) ClearSwitchoverRecord() error {
	if s.guest.State().LocalState().SwitchedOver == nil {
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchedOver = nil })
}

// FsyncDisks fsyncs the guest's disk files. They must be durable before a switchover is recorded.
func (s *Primary) FsyncDisks() (err error) {
	for _, d := range s.guest.Spec().LocalDisks() {
		file, openErr := os.Open(s.guest.DiskFile(d).Path)
		if openErr != nil {
			err = errors.Join(err, openErr)
			continue
		}
		err = errors.Join(err, file.Sync(), file.Close())
	}
	return err
}
