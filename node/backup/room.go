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
const alarmLow = "backup-place-low"

// targetSpaceInterval is how often a target's free space is checked.
const roomEvery = time.Minute

// capacity is the free and total space of a target. It is unknown for a bucket without a size
// limit.
type room struct {
	known       bool
	left, total int64 // bytes
}

// targetCapacity returns the space left in a target, under its size limit or on its file system,
// whichever is smaller.
func (b *Backups) roomIn(ctx context.Context, p records.BackupPlace) (r room, err error) {
	if p.Limit > 0 {
		place, err := b.opens().place(ctx, p)
		if err != nil {
			return r, err
		}
		if counts, ok := place.(*repository.BoundedPlace); ok {
			used, err := counts.Used(ctx)
			if err != nil {
				return r, err
			}
			r = room{true, max(0, p.Limit-used), p.Limit}
		}
	}
	path, isDirectory := strings.CutPrefix(p.URL, directoryKind)
	if !isDirectory {
		return r, nil
	}
	free, total, err := disk.Space(path)
	if left := max(0, free-snapshot.Spare(total)); err == nil && (!r.known || left < r.left) {
		r = room{true, left, total}
	}
	return r, err
}

// spaceCheck holds the result of a target's last free space check and the time of the next.
type attention struct {
	next time.Time
	low  bool
}

// checkFreeSpace records whether the target is nearly full. It runs in the target's own worker, so
// a target that hangs blocks nothing else.
func (a *attendant) lookForRoom(ctx context.Context, place records.BackupPlace, now time.Time) {
	if now.Before(a.room.next) {
		return
	}
	a.room.next = now.Add(roomEvery)
	defer a.low.LoadOrStore(place.Name, "") // mark the target as checked even on failure
	r, err := a.roomIn(ctx, place)
	if err != nil || !r.known { // the next write reports any error
		return
	}
	list, _, err := readable(ctx, a.Backups, place)
	if err != nil {
		return
	}
	var all []snapshot.Snapshot
	for _, t := range list {
		all = append(all, t.Snapshot)
	}
	next := snapshot.Next(all)
	if a.room.low = snapshot.Short(r.left, r.total, next, a.room.low); !a.room.low {
		a.low.Store(place.Name, "")
		return
	}
	a.low.Store(place.Name, RoomText(r.left, next))
}

// lowSpaceText describes the nearly full targets that this node's guests use, or returns "".
func (b *Backups) lowPlaces(places []records.BackupPlace, rows []records.BackupGuest) string {
	why := map[string]string{}
	for _, p := range places {
		text, seen := b.low.Load(p.Name)
		used := slices.ContainsFunc(rows, func(r records.BackupGuest) bool {
			g := b.Commands.Guests.Get(r.VM)
			return r.Place == p.Name && g != nil && g.IsMine()
		})
		if seen && text != "" && used {
			why[p.Name] = text.(string)
		}
	}
	return placesText(places, why)
}
