package dr

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// footprintLifetime is how long a change of the pools can go unnoticed by the points of other guests.
const footprintLifetime = time.Minute

// footprint summarizes a guest's points, so that an arrival need not read the records of all other guests.
type footprint struct {
	measured time.Time
	dir      string // of the repository
	history  int64  // what the points after the first have added to it
	points   []pointFootprint
}

// pointFootprint says where the promotion of a point would put its data.
type pointFootprint struct {
	received  time.Time
	data      int64
	diskSizes map[string]int64 // by pool
}

// need is the space that the promotion of one point takes on a file system.
type need struct {
	guest    string
	received time.Time
	bytes    int64
}

// promotionReserve returns how many bytes an offered point must leave free, so that all guests can be promoted, each from any point.
func (s *Service) promotionReserve(ctx context.Context, st standing, offer offsite.Offer) (int64, error) {
	if st.source == nil || st.claim.IsOwn { // the guest is down until the point of its handover has arrived
		return 0, nil
	}

	s.inboxes.intakeOf(st.id).forgetFootprint()
	own, err := s.footprintOf(ctx, st)
	if err != nil {
		return 0, err
	}
	free, total, err := disk.FileSystemSpace(own.dir)
	if err != nil {
		return 0, err
	}
	all, err := s.claims.standings()
	if err != nil {
		return 0, err
	}

	sharesSpace := s.poolsSharingSpaceWith(ctx, own.dir)
	roomWithoutHistory := free - s.Guests.OwedBytes(own.dir) - snapshot.ReservedFreeBytes(total)
	var needs []need
	for _, other := range all {
		if other.source == nil || other.source.Node != s.Node {
			continue
		}
		stored, err := s.footprintOf(ctx, other)
		if err != nil {
			continue // points that cannot be listed cannot be promoted, and must not stop another site
		}
		if disk.OnSameFileSystem(stored.dir, own.dir) {
			roomWithoutHistory += stored.history
		}

		streamed, isComplete := other.streamedBytes(own.dir)
		if isComplete {
			continue
		}
		for _, point := range stored.points {
			needs = append(needs, need{other.id, point.received, point.bytesIn(sharesSpace) - streamed})
		}
	}
	slices.SortStableFunc(needs, func(a, b need) int { return a.received.Compare(b.received) })

	// A first copy is no history, and is better than none. The transfer refuses an invalid record.
	record, err := offer.Manifest.Decode()
	if err == nil && len(own.points) > 0 {
		offered := s.footprintOfPoint(st, offsite.Point{Snapshot: snapshot.Snapshot{Record: record}})
		needs = append(needs, need{guest: st.id, bytes: offered.bytesIn(sharesSpace)})
	}
	return reserveFor(needs, roomWithoutHistory), nil
}

// reserveFor sums each guest's largest need. It leaves out a need that would not fit even without any history, because refusing points
// would not help that promotion. Earlier needs come first, so that nothing that arrives later can take their room.
func reserveFor(needs []need, roomWithoutHistory int64) (reserve int64) {
	granted := map[string]int64{}
	for _, n := range needs {
		more := n.bytes - granted[n.guest]
		if more > 0 && more <= roomWithoutHistory-reserve {
			granted[n.guest] = n.bytes
			reserve += more
		}
	}
	return reserve
}

func (s *Service) footprintOf(ctx context.Context, st standing) (*footprint, error) {
	intake := s.inboxes.intakeOf(st.id)
	if known := intake.recentFootprint(); known != nil {
		return known, nil
	}

	dir, _, err := s.inboxes.locate(ctx, st.claim.Site, *st.source)
	if err != nil {
		return nil, err
	}
	_, points, err := s.pointsOf(ctx, st)
	if err != nil {
		return nil, err
	}

	measured := &footprint{measured: time.Now(), dir: dir}
	for i, point := range points {
		measured.points = append(measured.points, s.footprintOfPoint(st, point))
		if i > 0 {
			measured.history += point.AddedBytes
		}
	}
	intake.rememberFootprint(measured)
	return measured, nil
}

func (s *Service) footprintOfPoint(st standing, point offsite.Point) pointFootprint {
	result := pointFootprint{received: point.Received, data: point.Bytes, diskSizes: map[string]int64{}}
	if point.CheckDisksMatchSpec() != nil {
		return result
	}

	local, _, _ := s.localize(st, point, "", offsite.Mapping{})
	for i, d := range local.Spec.Disks {
		result.diskSizes[d.Pool] += point.Disks[i].Size
	}
	return result
}

// bytesIn returns the most that a promotion writes to the chosen pools, with the metadata of the images.
func (p pointFootprint) bytesIn(isChosen func(pool string) bool) int64 {
	var size int64
	for pool, bytes := range p.diskSizes {
		if isChosen(pool) {
			size += bytes
		}
	}

	data := min(size, p.data)
	if data <= 0 {
		return 0
	}
	return data + data/100 + int64(specs.MiB)
}

// poolsSharingSpaceWith returns a test of whether a pool is on the file system of dir.
func (s *Service) poolsSharingSpaceWith(ctx context.Context, dir string) func(pool string) bool {
	known := map[string]bool{}
	return func(pool string) bool {
		if _, isKnown := known[pool]; !isKnown {
			poolDir, err := s.Pools.Dir(ctx, pool)
			known[pool] = err == nil && disk.OnSameFileSystem(cmp.Or(poolDir, s.StateDir), dir)
		}
		return known[pool]
	}
}

// streamedBytes returns what a promoted guest has already written to the file system of dir, and whether it has all of its data.
func (st standing) streamedBytes(dir string) (bytes int64, isComplete bool) {
	if !st.claim.IsHeld() || st.guest == nil {
		return 0, false
	}
	if from := st.guest.State().Record().InstantRestore; from == nil || from.Complete {
		return 0, true
	}

	for _, d := range st.guest.Spec().Disks {
		path := st.guest.DiskFile(d).Path
		allocated, err := disk.AllocatedBytes(path)
		if err == nil && disk.OnSameFileSystem(path, dir) {
			bytes += allocated
		}
	}
	return bytes, false
}

// errNoRoom names only the remedies that apply.
func errNoRoom(st standing, reserve int64, cause error) error {
	hint := fmt.Sprintf("No earlier point was lost. At the receiving site, free space, or remove points with `vmctl dr points %s --rm ID`.", st.name())
	if st.source != nil && st.source.Limit > 0 {
		hint += fmt.Sprintf(" `vmctl dr accept %s --limit` raises the limit.", st.claim.Site)
	}
	if reserve > 0 {
		hint += fmt.Sprintf(" %d MiB stay free for promotions, unless --map-pool gives those other storage.", reserve>>20)
	}
	return api.Errorf(api.Conflict, "there is no room for the point: %v", cause).WithHint("%s", hint)
}
