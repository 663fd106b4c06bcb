package checkpoint

import "vmctl/node/replication/undo"

// DivergedBlockLogConfig configures the logs that save a former owner's disk blocks before a resync
// overwrites them. After a failover, those blocks may hold writes that exist nowhere else.
type DivergedBlockLogConfig struct {
	LogPath      func(disk string) string   // path of the log of the disk's diverged blocks; empty if it has none
	Limit        func(diskSize int64) int64 // size at which a log is abandoned; 0 for no limit
	OnLogFailure func(why error) error      // called if a block cannot be logged; an error fails the write, and nil ends logging
	// OnFirstResyncDone is called with the total size of the logs when the first resync is complete. From
	// then on, Limit must return more than 0.
	OnFirstResyncDone func(bytes int64) error
}

// retain starts logging the blocks that replication overwrites in a former owner's disks. It
// returns a function to call after the first resync, which applies the logs' size limit. The
// function is nil if there are no logs to configure or that resync is already complete.
func (r *Replica) retain() (resynced func() error, err error) {
	retention := r.config.DivergedBlockLog
	if retention == nil {
		return nil, nil
	}
	for name, disk := range r.disks {
		if path := retention.LogPath(name); path != "" {
			if err := disk.StartDivergedBlockLog(undo.DivergedBlockLogOptions{Path: path, Limit: retention.Limit(disk.Size()), OnLogFailure: retention.OnLogFailure}); err != nil {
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
		if err := retention.OnFirstResyncDone(bytes); err != nil {
			return err
		}
		for _, disk := range r.disks {
			disk.LimitDivergedBlockLog(retention.Limit(disk.Size()))
		}
		return nil
	}, nil
}

// StopLoggingDivergedBlocks stops saving the blocks that replication overwrites in a former owner's
// disks. The logs are not deleted.
func (r *Replica) StopLoggingDivergedBlocks() {
	for _, disk := range r.disks {
		disk.CloseDivergedBlockLog()
	}
}
