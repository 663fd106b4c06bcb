package backup

import (
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// alarmTargetLow is the alarm kind raised before a target runs out of space.
const alarmTargetLow = "backup-place-low"

// targetSpaceInterval is how often a target's free space is checked.
const targetSpaceInterval = time.Minute

// targetSpace is the free and total space of a target. It is unknown for a bucket without a size
// limit.
type targetSpace struct {
	known       bool
	free, total int64 // bytes
}

// targetCapacity returns the space left in a target, under its size limit or on its file system,
// whichever is smaller.
func (b *Manager) targetCapacity(ctx context.Context, p records.BackupTarget) (r targetSpace, err error) {
	if p.Limit > 0 {
		backend, err := b.repositories().backend(ctx, p)
		if err != nil {
			return r, err
		}
		if quota, ok := backend.(*repository.QuotaBackend); ok {
			used, err := quota.UsedBytes(ctx)
			if err != nil {
				return r, err
			}
			r = targetSpace{true, max(0, p.Limit-used), p.Limit}
		}
	}
	path, isDirectory := strings.CutPrefix(p.URL, directoryScheme)
	if !isDirectory {
		return r, nil
	}
	free, total, err := disk.FileSystemSpace(path)
	if left := max(0, free-snapshot.ReservedFreeBytes(total)); err == nil && (!r.known || left < r.free) {
		r = targetSpace{true, left, total}
	}
	return r, err
}

// spaceCheck holds the result of a target's last free space check and the time of the next.
type spaceCheck struct {
	next time.Time
	low  bool
}

// checkFreeSpace records whether the target is nearly full. It runs in the target's own worker, so
// a target that hangs blocks nothing else.
func (w *targetWorker) checkFreeSpace(ctx context.Context, target records.BackupTarget, now time.Time) {
	if now.Before(w.space.next) {
		return
	}
	w.space.next = now.Add(targetSpaceInterval)
	defer w.lowSpace.LoadOrStore(target.Name, "") // mark the target as checked even on failure
	r, err := w.targetCapacity(ctx, target)
	if err != nil || !r.known { // nothing to check; if the target is broken, the next backup reports that
		return
	}
	list, _, err := listReadable(ctx, w.Manager, target)
	if err != nil {
		return
	}
	var all []snapshot.Snapshot
	for _, t := range list {
		all = append(all, t.Snapshot)
	}
	next := snapshot.EstimateRepositoryGrowth(all)
	if w.space.low = snapshot.IsSpaceLow(r.free, r.total, next, w.space.low); !w.space.low {
		w.lowSpace.Store(target.Name, "")
		return
	}
	w.lowSpace.Store(target.Name, freeSpaceText(r.free, next))
}

// lowSpaceText describes the nearly full targets that this node's guests use, or returns "".
func (b *Manager) lowSpaceText(targets []records.BackupTarget, rows []records.BackupStatus) string {
	reasons := map[string]string{}
	for _, p := range targets {
		text, seen := b.lowSpace.Load(p.Name)
		used := slices.ContainsFunc(rows, func(r records.BackupStatus) bool {
			g := b.Guests.Get(r.VM)
			return r.Target == p.Name && g != nil && g.IsOwner()
		})
		if seen && text != "" && used {
			reasons[p.Name] = text.(string)
		}
	}
	return targetReasonsText(targets, reasons)
}
