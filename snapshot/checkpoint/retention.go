package checkpoint

import "vmctl/snapshot/undo"

// DivergedBlockLogConfig preserves the diverged content of a former owner's disks when they are
// reused as the replica.
type DivergedBlockLogConfig struct {
	Log     func(disk string) string   // path of the log of the disk's diverged blocks; empty if it has none
	Limit   func(diskSize int64) int64 // size at which a log is abandoned; 0 for no limit
	Abandon func(why error) error      // called before a write that cannot be logged; an error fails the write, and nil ends logging
	// Resynced is called with the total size of the logs when the first resync is complete. From
	// then on, Limit must return more than 0.
	Resynced func(bytes int64) error
}

// retain opens the logs that preserve the disks' diverged blocks. It returns the function that the
// receiver calls after the first resync, or nil if that resync is already complete.
func (r *Replica) retain() (resynced func() error, err error) {
	retention := r.config.Retention
	if retention == nil {
		return nil, nil
	}
	for name, disk := range r.disks {
		if path := retention.Log(name); path != "" {
			if err := disk.StartDivergedBlockLog(undo.DivergedBlockLogOptions{Path: path, Limit: retention.Limit(disk.Size()), Abandon: retention.Abandon}); err != nil {
				return nil, err
			}
		}
	}
	if retention.Limit(0) != 0 {
		return nil, nil
	}
	return func() error {
		var bytes int64
		for _, disk := range r.disks {
			bytes += disk.DivergedBlockLogBytes()
		}
		if err := retention.Resynced(bytes); err != nil {
			return err
		}
		for _, disk := range r.disks {
			disk.LimitDivergedBlockLog(retention.Limit(disk.Size()))
		}
		return nil
	}, nil
}

// StopLoggingDivergedBlocks closes the logs that preserve the disks' diverged blocks.
func (r *Replica) StopLoggingDivergedBlocks() {
	for _, disk := range r.disks {
		disk.CloseDivergedBlockLog()
	}
}
