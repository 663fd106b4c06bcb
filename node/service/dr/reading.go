package dr

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// rereadPause is how many times longer than its last point took a stopped guest is left alone, if only a read can show a change.
const rereadPause = 20

// reading describes the last point that this agent has taken.
type reading struct {
	point    string
	revision records.GuestRecordRevision // which every start, restore and change of owner raises
	began    time.Time
	took     time.Duration
	watches  []func() error // each fails once another program has written to a disk
	isBlind  bool           // the guest was stopped, and has a disk that no watch can follow
}

// beginReading precedes a point. It watches those disks of a stopped guest that have no change token.
func beginReading(g *guest.Guest) reading {
	r := reading{revision: *g.State().Record().Revision(), began: time.Now()}
	for _, d := range g.Spec().Disks {
		switch {
		case g.IsRunning() || hasChangeToken(g, d):
		case disk.IsRBD(g.DiskFile(d).Path):
			r.isBlind = true
		default:
			r.watches = append(r.watches, g.WatchForWriters(d))
		}
	}
	return r
}

// stillHolds reports whether a stopped guest needs no new point yet.
func (r reading) stillHolds(g *guest.Guest, point snapshot.Snapshot, rpo time.Duration) bool {
	wasJustWritten := func(d specs.Disk) bool { return hasChangeToken(g, d) && g.DiskFileChangeToken(d) == "" }
	if slices.ContainsFunc(g.Spec().Disks, wasJustWritten) {
		return false
	}

	isCurrent := r.point == point.ID && r.revision == *g.State().Record().Revision() && time.Since(r.began) < r.lifetime(rpo)
	hasFailed := func(watch func() error) bool { return watch() != nil }
	return isCurrent && snapshots.IsUnchangedWhereKnown(g, point) && !slices.ContainsFunc(r.watches, hasFailed)
}

// lifetime lets a blind reading skip at most one point, so that the next is done within the RPO. If it is too slow
// for that anyway, it does not keep the storage busy in vain.
func (r reading) lifetime(rpo time.Duration) time.Duration {
	pause := (1 + rereadPause) * r.took
	if r.isBlind && !r.isTooSlow(rpo) {
		return min(pause, rpo/2)
	}
	return pause
}

func (r reading) isTooSlow(rpo time.Duration) bool { return r.isBlind && r.took > rpo/pointsPerRPO }

// lastEqual returns the last time at which the guest is known to have equalled the point, provided that stillHolds is true.
func (r reading) lastEqual() time.Time {
	if r.isBlind {
		return r.began
	}
	return time.Now()
}

// whyLate returns an error if the reading cannot keep the RPO.
func (r reading) whyLate(rpo time.Duration) error {
	if !r.isTooSlow(rpo) {
		return nil
	}
	return fmt.Errorf("only a read of the stopped guest's RBD disks can show an edit, and that takes %v; "+
		"give it an --rpo of more than three times that", r.took.Round(time.Second))
}
