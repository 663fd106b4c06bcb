package backup

import "vmctl/node/records"

func (c *Catalog) locks() records.UserSettings[records.BackupLock] {
	return records.NewUserSettings[records.BackupLock](c.db, records.KindBackupLock, c.peers)
}

// addLocks fills in the field Lock of targets.
func (c *Catalog) addLocks(targets []records.BackupTarget) error {
	if len(targets) == 0 {
		return nil
	}

	locks, err := c.locks().All()
	for i, p := range targets {
		if locks[p.Name].URL == p.URL {
			targets[i].Lock = locks[p.Name].Period
		}
	}
	return err
}

// setLock stores the field Lock of a target, if it has changed.
func (c *Catalog) setLock(p records.BackupTarget) error {
	stored, err := c.locks().Get(p.Name)
	wanted := records.BackupLock{URL: p.URL, Period: p.Lock}
	switch {
	case err != nil:
		return err
	case p.Lock == 0 && stored != nil:
		return c.locks().Set(p.Name, nil)
	case p.Lock > 0 && (stored == nil || *stored != wanted):
		return c.locks().Set(p.Name, &wanted)
	}
	return nil
}

func (c *Catalog) lockStatuses() records.Settings[records.BackupLockStatus] {
	return records.NewSharedSettings[records.BackupLockStatus](c.db, "backup-lock-status", c.peers.TriggerSync)
}

func (c *Catalog) lockStatus(p records.BackupTarget) (records.BackupLockStatus, error) {
	status, err := c.lockStatuses().Get(p.Name)
	if status == nil || status.URL != p.URL {
		return records.BackupLockStatus{URL: p.URL}, err
	}
	return *status, err
}

// updateLockStatus may lose a concurrent change, which costs only a repeated renewal.
func (c *Catalog) updateLockStatus(p records.BackupTarget, change func(*records.BackupLockStatus)) error {
	status, err := c.lockStatus(p)
	if err != nil {
		return err
	}

	change(&status)
	return c.lockStatuses().Set(p.Name, &status)
}
