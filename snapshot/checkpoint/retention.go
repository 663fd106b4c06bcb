package checkpoint

import "vmctl/snapshot/undo"

// Retention keeps the old content of a former owner's disks that have become the replica.
type Retention struct {
	Log     func(disk string) string   // path of the disk's log; empty: it has none
	Limit   func(diskSize int64) int64 // see undo.Retention
	Abandon func(why error) error      // see undo.Retention
	// Resynced is called with the size of the logs when the first resync is complete. Limit
	// must return more than 0 afterwards.
	Resynced func(bytes int64) error
}

// retain opens the logs. It returns what the receiver calls after the first resync, or nil if
// that is over.
func (r *Replica) retain() (resynced func() error, err error) {
	keep := r.config.Retention
	if keep == nil {
		return nil, nil
	}
	for name, disk := range r.disks {
		if path := keep.Log(name); path != "" {
			if err := disk.Retain(undo.Retention{Path: path, Limit: keep.Limit(disk.Size()), Abandon: keep.Abandon}); err != nil {
				return nil, err
			}
		}
	}
	if keep.Limit(0) != 0 {
		return nil, nil
	}
	return func() error {
		var bytes int64
		for _, disk := range r.disks {
			bytes += disk.Retained()
		}
		if err := keep.Resynced(bytes); err != nil {
			return err
		}
		for _, disk := range r.disks {
			disk.LimitRetention(keep.Limit(disk.Size()))
		}
		return nil
	}, nil
}

// StopRetaining closes the logs of the retention.
func (r *Replica) StopRetaining() {
	for _, disk := range r.disks {
		disk.StopRetaining()
	}
}
