package backup

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/service/snapshots"
)

// checkFit fails if this host cannot take the guest that a restore creates or reverts.
func (rs *Restorer) checkFit(ctx context.Context, found storedBackup, o api.BackupRestoreOptions) error {
	if !o.AllowUnencrypted {
		arrival := snapshots.Arrival{Snapshot: found.Snapshot, IsInstant: o.Instant, IsClone: o.As != ""}
		if err := rs.restorer.CheckEncryption(ctx, "restore", arrival); err != nil {
			return err
		}
	}

	g := rs.Guests.Get(found.VM)
	if o.As == "" && g != nil {
		return rs.restorer.CheckRevert(ctx, g, found.Snapshot, api.RestoreOptions{NoMemory: o.NoMemory, Force: o.Force, GuestSize: o.GuestSize})
	}

	snap := snapshots.Resized(found.Snapshot, o.GuestSize)
	snap.Spec.Name = cmp.Or(o.As, snap.Spec.Name)
	resumes := snap.Memory && !o.NoMemory && o.As == ""
	return rs.restorer.CheckFit(ctx, o.Force, snapshots.Arrival{
		Snapshot: snap, Store: found.store, Starts: o.Start || o.Instant || resumes, IsInstant: o.Instant, IsClone: o.As != "",
	})
}

// withStartIfResized boots a guest that would have resumed at its former size.
func withStartIfResized(found storedBackup, o api.BackupRestoreOptions) api.BackupRestoreOptions {
	wouldResume := found.Memory && !o.NoMemory && o.As == ""
	if wouldResume && !snapshots.Resized(found.Snapshot, o.GuestSize).Memory {
		o.Start = true
	}
	return o
}
