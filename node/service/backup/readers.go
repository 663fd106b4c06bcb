package backup

import (
	"context"
	"slices"

	"vmctl/node/guest"
	"vmctl/node/service/snapshots"
	"vmctl/vm/specs"
)

// FindStored implements attachments.Archive.
func (ts *Targets) FindStored(ctx context.Context, g *guest.Guest, reference string) (found []snapshots.Stored, err error) {
	if targets, err := ts.catalog.targets(); err != nil || len(targets) == 0 {
		return nil, err
	}
	list, unreachable, err := ts.listTargets(ctx, "")
	for _, t := range list {
		if snapshots.IsMeantBy(reference, g, t.Snapshot, ts.withCurrentName(t).Spec.Name) {
			found = append(found, snapshots.Stored{Store: t.target.Name, Guest: t.VM, ID: t.ID, Disks: t.Disks})
		}
	}
	for name, cause := range unreachable {
		err = targetError("read target "+name, cause)
	}
	return found, err
}

// OpenAttached implements attachments.Archive.
func (ts *Targets) OpenAttached(ctx context.Context, a specs.Attachment) (*snapshots.DiskReader, error) {
	target, err := ts.catalog.target(a.Store)
	if a.Store == "" || err != nil {
		return nil, nil
	}
	list, _, err := ts.listReadable(ctx, target)
	if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.ID == a.Snapshot }); i >= 0 {
		return snapshots.OpenDiskReader(ctx, list[i].store, list[i].Key, a.Disk)
	}
	return nil, targetError("read target "+a.Store, err)
}

// NewestForeign returns the newest backup of each of the other clusters' guests in a target.
func (ts *Targets) NewestForeign(ctx context.Context, targetName string) (newest []snapshots.Located, _ error) {
	target, err := ts.catalog.target(targetName)
	if err != nil {
		return nil, err
	}
	list, _, err := ts.listReadable(ctx, target)
	for _, t := range slices.Backward(list) {
		if t.foreign && !slices.ContainsFunc(newest, func(other snapshots.Located) bool { return other.VM == t.VM }) {
			newest = append(newest, snapshots.Located{Snapshot: t.Snapshot, Store: t.store})
		}
	}
	return newest, targetError("read target "+target.Name, err)
}
