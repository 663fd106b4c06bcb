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

// alarmLow comes before backups have no room in a place.
const alarmLow = "backup-place-low"

// roomEvery is the time between two looks at the room that is left in a place.
const roomEvery = time.Minute

// room is what a place can still take. Of a bucket without a limit nobody knows it.
type room struct {
	known       bool
	left, total int64 // bytes
}

// roomIn says what is left there, by its limit and by its file system.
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

// attention has what was seen of a place's room last.
type attention struct {
	next time.Time
	low  bool
}

// lookForRoom notes whether a place is about to be full. One that hangs is waited for by nobody else.
func (a *attendant) lookForRoom(ctx context.Context, place records.BackupPlace, now time.Time) {
	if now.Before(a.room.next) {
		return
	}
	a.room.next = now.Add(roomEvery)
	defer a.low.LoadOrStore(place.Name, "") // it was looked at, whatever is seen
	r, err := a.roomIn(ctx, place)
	if err != nil || !r.known { // whoever writes there says more of it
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

// lowPlaces says of the places that guests of this node are backed up to which are about to be full.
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
