package backup

import (
	"time"

	"vmctl/node/api"
)

// GuestBackupStatus returns a guest's backup status from the Catalog. It returns nil if the guest
// has no backup, has no pending copy, and was not restored from another cluster's backup.
func (b *Manager) GuestBackupStatus(guestUUID string) *api.GuestBackup {
	rows, err := b.Catalog.guestStatuses(guestUUID)
	restored, scheduled := b.foreignRestoreStatus(guestUUID)
	if err != nil || len(rows) == 0 && !restored {
		return nil
	}
	view := &api.GuestBackup{Unscheduled: restored && !scheduled}
	for _, r := range rows {
		if r.Waiting != "" {
			view.Waiting = append(view.Waiting, r.Target)
		}
		if !r.Last.IsZero() && (view.Time == nil || r.Last.After(view.Time.Time)) {
			age := time.Since(r.Last).Seconds()
			view.Place, view.Time, view.AgeSeconds = r.Target, &api.Time{Time: r.Last}, &age
		}
		if t := r.RestoreTest; t != nil && (view.Tried == nil || t.Captured.After(view.Tried.Made.Time) || t.Captured.Equal(view.Tried.Made.Time) && t.Time.After(view.Tried.Time.Time)) {
			view.Tried = &api.RestoreTestResult{ID: t.ID, Place: r.Target, Made: api.Time{Time: t.Captured}, Time: api.Time{Time: t.Time}, Seconds: t.Took.Seconds(), Failed: t.Failed}
		}
	}
	return view
}
