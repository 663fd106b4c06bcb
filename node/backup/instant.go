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

// restoreInstant creates a guest from a backup and starts it before its disks are local. Reads are
// served from the target while the remaining blocks stream in the background; see RunStreaming. A
// deleted guest resumes from its saved memory, which is loaded before the guest runs.
func (b *Backups) restoreAtOnce(ctx context.Context, found there, o api.BackupRestoreOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	view, name := found.view(), found.Spec.Name
	if o.As != "" {
		name = o.As
	} else if g := b.Commands.Guests.Get(found.VM); g != nil {
		return work, api.Errorf(api.Conflict, "restore %s at once: it is still there", g.Name()).
			WithHint("Leave --instant out, or make another guest beside it: --as NAME.")
	}
	work = api.BackupWork{Place: found.place.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotWork{VM: name, Snapshot: found.Name, Phase: api.SnapshotStarting}
	tell(work)
	v, err := b.Snapshots.Ahead(ctx, found.Snapshot, found.shelf, name, o.As == "", o.Force)
	if err != nil {
		return work, explain("restore "+name+" from "+found.place.Name, err)
	}
	work.Warnings = v.Warnings
	if err := b.lend(ctx, v.UUID, found); err != nil { // the new guest has no data yet, so remove it
		if failed := b.Commands.Remove(context.WithoutCancel(ctx), v.UUID, true); failed != nil {
			b.Commands.Log.Warn("cannot remove a guest that was half restored", "vm", name, "error", failed)
		}
		return work, explain("restore "+name+" from "+found.place.Name, err)
	}
	b.Commands.Journal.Record(events.Info, "guest-filling", name, fmt.Sprintf("%s was made of its backup of %s in place %s, and gets its disks from there while it runs", name, found.Time.Local().Format(time.DateTime), found.place.Name))
	if found.Memory && !o.NoMemory && v.UUID == found.VM {
		work.Resumed, err = b.Snapshots.GoOn(ctx, found.Snapshot, found.place.Name)
	} else {
		_, err = b.Commands.Act(ctx, v.UUID, api.Start, api.Option{Force: o.Force})
	}
	if err != nil {
		return work, NotStarted(name, err)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// Store returns the snapshot store of the named backup target.
func (b *Backups) Shelf(ctx context.Context, name string) (*snapshot.Shelf, error) {
	place, err := b.Book.place(name)
	if err != nil {
		return nil, err
	}
	return b.opens().shelf(ctx, place)
}

// beginStreaming records that a new guest reads its disks from a backup. The record protects the
// backup from deletion.
func (b *Backups) lend(ctx context.Context, uuid string, found there) error {
	g, err := b.Commands.Own(uuid)
	if err != nil {
		return err
	}
	from := records.Filling{Place: found.place.Name, Backup: found.ID, Key: found.Key, Time: found.Time, Protection: found.Spec.Protection}
	if found.Spec.Restart.OnCrash == vm.CrashResume { // this policy requires checkpoints
		from.OnCrash = vm.CrashResume
	}
	for _, d := range found.Disks {
		from.Disks = append(from.Disks, records.DiskSize{Name: d.Name, Size: d.Size})
	}
	if err := g.Write(func(r *records.Guest) { r.Filling = &from }); err != nil {
		return err
	}
	if _, err := found.shelf.Get(ctx, found.Key); err != nil { // the backup may have been deleted before the record was written
		return err
	}
	b.filling.wake()
	return nil
}

// backupsInUse returns the IDs of the backups that guests are still streaming from. These backups
// must not be deleted.
func (b *Backups) lent() map[string]bool {
	ids := map[string]bool{}
	for _, g := range b.Commands.Guests.List() {
		if from := g.Now().Record.Filling; from != nil && !from.Whole {
			ids[from.Backup] = true
		}
	}
	return ids
}
