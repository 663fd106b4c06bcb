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
			view.Waiting = append(view.Waiting, r.Place)
		}
		if !r.Last.IsZero() && (view.Time == nil || r.Last.After(view.Time.Time)) {
			age := time.Since(r.Last).Seconds()
			view.Place, view.Time, view.AgeSeconds = r.Place, &api.Time{Time: r.Last}, &age
		}
		if t := r.Tried; t != nil && (view.Tried == nil || t.Made.After(view.Tried.Made.Time) || t.Made.Equal(view.Tried.Made.Time) && t.Time.After(view.Tried.Time.Time)) {
			view.Tried = &api.RestoreTestResult{ID: t.ID, Place: r.Place, Made: api.Time{Time: t.Made}, Time: api.Time{Time: t.Time}, Seconds: t.Took.Seconds(), Failed: t.Failed}
		}
	}
	return view
}
