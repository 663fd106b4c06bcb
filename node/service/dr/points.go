package dr

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/service/snapshots"
	"vmctl/node/task"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// Points implements api.DisasterRecovery.
func (s *Service) Points(ctx context.Context, guestName, site string) ([]api.DRPoint, error) {
	st, _, err := s.findOrRecall(ctx, guestName, site)
	if err != nil {
		return nil, err
	}
	listing, err := s.listWherever(ctx, st)
	views := []api.DRPoint{}
	for _, point := range listing.Points {
		views = append(views, viewPoint(point))
	}
	return views, err
}

func viewPoint(p offsite.Summary) api.DRPoint {
	view := api.DRPoint{
		ID: plain(p.ID), Time: api.Time{Time: time.Now().Add(-p.Age)}, AgeSeconds: p.Age.Seconds(), Bytes: p.Bytes, StoredBytes: p.Added,
		Disks: []api.SnapshotDisk{},
	}
	if p.KeptFor > 0 {
		view.KeptUntil = &api.Time{Time: time.Now().Add(p.KeptFor)}
	}
	for _, d := range p.Disks {
		view.Disks = append(view.Disks, api.SnapshotDisk{Name: plain(d.Name), Size: d.Size})
	}
	return view
}

// hasRemotePoints reports whether a guest's history is at the other site.
func (st standing) hasRemotePoints() bool {
	return st.site != nil && (st.claim.IsHeld() || st.id == "")
}

func (s *Service) listWherever(ctx context.Context, st standing) (offsite.Listing, error) {
	if !st.hasRemotePoints() {
		return s.list(ctx, st)
	}
	session, stop, err := s.dialForReading(ctx, st)
	if err != nil {
		return offsite.Listing{}, err
	}
	defer stop()
	listing, err := session.List(ctx)
	return listing, fromSite(st.claim.Site, err)
}

func (s *Service) dialForReading(ctx context.Context, st standing) (_ *offsite.Session, stop func(), _ error) {
	session, err := s.dial(ctx, st.claim.Site, *st.site, api.DRRead, st.id, offsite.Status{Site: st.self()})
	if err != nil {
		return nil, nil, err
	}
	session.Listen(func(offsite.Status) {})
	stopHeartbeat := keepAlive(ctx, session, st.self())
	return session, func() { session.Close(); stopHeartbeat() }, nil
}

func keepAlive(ctx context.Context, session *offsite.Session, self string) (stop func()) {
	return task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, offsite.Heartbeat, func() { _ = session.SendStatus(offsite.Status{Site: self}) })
	})
}

// choosePoint returns the point whose ID begins with prefix, or the newest.
func choosePoint(st standing, points []offsite.Point, prefix string) (offsite.Point, error) {
	points = slices.DeleteFunc(slices.Clone(points), func(p offsite.Point) bool { return !strings.HasPrefix(p.ID, strings.ToUpper(prefix)) })
	switch {
	case len(points) == 0 && prefix == "":
		return offsite.Point{}, api.Errorf(api.NotFound, "no recovery point of %s has arrived yet", st.name()).WithHint("See `vmctl dr status`.")
	case len(points) == 0:
		return offsite.Point{}, api.Errorf(api.NotFound, "%s has no recovery point %.70q", st.name(), prefix).
			WithHint("`vmctl dr points %s` lists them.", st.name())
	case len(points) > 1 && prefix != "":
		return offsite.Point{}, api.Errorf(api.Conflict, "the IDs of several points of %s begin with %s", st.name(), prefix).WithHint("Give more of it.")
	}
	point := points[len(points)-1]
	if st.progress != nil && st.progress.Point == point.ID && st.progress.Taken.After(point.Taken) {
		point.Taken = st.progress.Taken // a stopped guest has not changed since
	}
	return point, nil
}

// openDisk is a disk of a point on this node, which retention leaves alone.
type openDisk struct {
	point, name string
	stream      *repository.SnapshotStreamReader
	unpin       func()
}

func (s *Service) openLocalDisk(ctx context.Context, st standing, pointID, name string) (*openDisk, error) {
	disk := &openDisk{point: pointID, name: name, unpin: s.inboxes.pin(pointID)}
	store, points, err := s.pointsOf(ctx, st)
	var point offsite.Point
	if err == nil {
		point, err = choosePoint(st, points, pointID)
	}
	if err == nil {
		disk.stream, err = store.OpenDisk(ctx, point.Key, name)
	}
	if err != nil {
		disk.close()
		return nil, err
	}
	return disk, nil
}

func (d *openDisk) read(ctx context.Context, p []byte, offset int64) error {
	_, err := d.stream.WithContext(ctx).ReadAt(p, offset)
	return err
}

func (d *openDisk) close() {
	if d != nil {
		d.unpin()
	}
}

// FindStored implements attachments.Archive. It searches the points on this node, and those of g at the other site.
func (s *Service) FindStored(ctx context.Context, g *guest.Guest, reference string) (found []snapshots.Stored, failure error) {
	all, err := s.claims.standings()
	if err != nil || len(reference) < snapshots.MinIDPrefix {
		return nil, err
	}
	for _, st := range all {
		if st.source != nil && st.source.Node != s.Node {
			failure = api.Errorf(api.Conflict, "the recovery points of site %s can be attached only on node %s", st.claim.Site, st.source.Node)
			continue
		} else if st.hasRemotePoints() && st.id != g.ID {
			continue
		}
		listing, err := s.listWherever(ctx, st)
		if err != nil {
			failure = err
		}
		for _, p := range listing.Points {
			if strings.HasPrefix(p.ID, strings.ToUpper(reference)) {
				found = append(found, snapshots.Stored{Store: storeName(st.claim.Site), Guest: st.id, ID: p.ID, Disks: p.Disks})
			}
		}
	}
	return found, failure
}

// OpenAttached implements attachments.Archive.
func (s *Service) OpenAttached(ctx context.Context, a specs.Attachment) (*snapshots.DiskReader, error) {
	site, isPoint := strings.CutPrefix(a.Store, storePrefix)
	if !isPoint {
		return nil, nil
	}
	st, err := s.claims.withSite(standing{id: a.Guest}, site)
	if err != nil {
		return nil, err
	}
	disk, err := s.openLocalDisk(ctx, st, a.Snapshot, a.Disk)
	if err == nil {
		return &snapshots.DiskReader{Read: disk.read, Close: disk.close}, nil
	} else if st.site == nil {
		return nil, err
	}
	session, stop, err := s.dialForReading(ctx, st)
	if err != nil {
		return nil, err
	}
	var oneAtATime sync.Mutex
	return &snapshots.DiskReader{Close: stop, Read: func(ctx context.Context, p []byte, offset int64) error {
		oneAtATime.Lock()
		defer oneAtATime.Unlock()
		return fromSite(site, session.Read(ctx, a.Snapshot, a.Disk, p, offset))
	}}, nil
}
