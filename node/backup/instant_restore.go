package backup

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm"
)

// restoreInstant creates a guest from a backup and starts it before its disks are local.
// RunInstantRestores serves the guest's reads from the backup target, and streams the remaining
// blocks in the background. If this recreates a deleted guest and the backup includes RAM, the RAM
// is loaded first and the guest resumes.
func (b *Manager) restoreInstant(ctx context.Context, found storedBackup, o api.BackupRestoreOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	view, name := found.view(), found.Spec.Name
	if o.As != "" {
		name = o.As
	} else if g := b.Guests.Get(found.VM); g != nil {
		return work, api.Errorf(api.Conflict, "instant restore of %s: the guest still exists", g.Name()).
			WithHint("Omit --instant, or restore to a new guest with --as NAME.")
	}
	work = api.BackupProgress{Place: found.target.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotProgress{VM: name, Snapshot: found.Name, Phase: api.SnapshotStarting}
	progress(work)
	v, err := b.Snapshots.CreateForInstantRestore(ctx, found.Snapshot, found.store, name, o.As == "", o.Force)
	if err != nil {
		return work, targetError("restore "+name+" from "+found.target.Name, err)
	}
	work.Warnings = v.Warnings
	if err := b.beginStreaming(ctx, v.UUID, found); err != nil { // the new guest has no data yet, so remove it
		if failed := b.remover.Remove(context.WithoutCancel(ctx), v.UUID, true); failed != nil {
			b.Log.Warn("cannot remove a partially restored guest", "vm", name, "error", failed)
		}
		return work, targetError("restore "+name+" from "+found.target.Name, err)
	}
	b.Journal.Record(events.Info, "guest-filling", name, fmt.Sprintf("%s was created from its backup of %s in target %s, and streams its disks from there while it runs", name, found.Time.Local().Format(time.DateTime), found.target.Name))
	if found.Memory && !o.NoMemory && v.UUID == found.VM {
		work.Resumed, err = b.Snapshots.ResumeFromMemory(ctx, found.Snapshot, found.target.Name)
	} else {
		_, err = b.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: o.Force})
	}
	if err != nil {
		return work, notStartedError(name, err)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// OpenTargetStore opens the snapshot store of the named backup target.
func (b *Manager) OpenTargetStore(ctx context.Context, targetName string) (*snapshot.Store, error) {
	target, err := b.Catalog.target(targetName)
	if err != nil {
		return nil, err
	}
	return b.repositories().store(ctx, target)
}

// beginStreaming records that a new guest reads its disks from a backup. The record protects the
// backup from deletion.
func (b *Manager) beginStreaming(ctx context.Context, uuid string, found storedBackup) error {
	g, err := b.OwnedGuest(uuid)
	if err != nil {
		return err
	}
	from := records.InstantRestore{Target: found.target.Name, Backup: found.ID, Key: found.Key, Time: found.Time, Protection: found.Spec.Protection}
	if found.Spec.Restart.OnCrash == vm.OnCrashResumeCheckpoint { // resuming after a crash needs checkpoints, which a streaming guest lacks
		from.OnCrash = vm.OnCrashResumeCheckpoint
	}
	for _, d := range found.Disks {
		from.Disks = append(from.Disks, records.DiskSize{Name: d.Name, Size: d.Size})
	}
	if err := g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = &from }); err != nil {
		return err
	}
	if _, err := found.store.Get(ctx, found.Key); err != nil { // check that nobody deleted the backup before the guest's record protected it
		return err
	}
	b.streams.wake()
	return nil
}

// backupsInUse returns the IDs of the backups that guests are still streaming from. These backups
// must not be deleted.
func (b *Manager) backupsInUse() map[string]bool {
	ids := map[string]bool{}
	for _, g := range b.Guests.List() {
		if from := g.State().Record().InstantRestore; from != nil && !from.Complete {
			ids[from.Backup] = true
		}
	}
	return ids
}
