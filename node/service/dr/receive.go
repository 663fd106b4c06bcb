package dr

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// pointsOf returns the points from which this node could start a guest, oldest first.
func (s *Service) pointsOf(ctx context.Context, st standing) (*snapshot.Store, []offsite.Point, error) {
	inbox, err := s.inboxes.of(ctx, st)
	if err != nil {
		return nil, nil, err
	}
	contents, err := inbox.List(ctx)
	if err != nil || len(contents.Points) > 0 || st.source != nil {
		return inbox.Store, contents.Points, err
	}
	_, own, err := s.workerOf(st.id).ownPoints(ctx) // nothing has come back yet
	for _, snap := range own {
		contents.Points = append(contents.Points, offsite.Point{Snapshot: snap, Receipt: offsite.Receipt{Taken: snap.Time}})
	}
	return inbox.Store, contents.Points, err
}

// readInbox brings what this site says about its inbox up to date.
func (w *worker) readInbox(ctx context.Context, st standing) (contents offsite.Contents) {
	if st.claim.IsHeld() {
		return contents
	}
	if inbox, err := w.inboxes.of(ctx, st); err == nil { // the next point reports an error
		contents, _ = inbox.List(ctx)
	}
	w.update(func(now *workerState) { now.newest, now.incomplete = contents.Newest().ID, contents.Incomplete() })
	return contents
}

// receive stores a point, and applies retention.
func (w *worker) receive(ctx context.Context, offer offsite.Offer, receive func(offsite.Inbox) (offsite.Point, error)) error {
	w.intake.lock()
	defer w.intake.unlock()
	taken := time.Now().Add(-max(0, offer.Age))
	st, err := w.claims.standingOf(w.id)
	if err != nil {
		return err
	}
	isAwaited := st.claim.IsOwn && st.claim.Stage == offsite.Known && st.claim.Tenure.HandoverPoint != ""
	if !isAwaited && (st.claim.IsOwn || st.claim.Stage != offsite.Released) {
		return api.Errorf(api.Conflict, "it takes no points of %s in generation %d", st.name(), st.claim.Tenure.Generation)
	}
	defer w.intake.forgetFootprint()
	inbox, err := w.inboxes.of(ctx, st)
	if err == nil {
		inbox.Reserve, err = w.service.promotionReserve(ctx, st, offer)
	}
	if err != nil {
		w.report(ctx, ofReceiving, err)
		return err
	}
	var point offsite.Point
	room := func() int64 { return w.inboxes.roomFor(ctx, st, inbox.Reserve) }
	if err = w.intake.refusal(room); err == nil || offer.Move != nil {
		point, err = receive(inbox)
		w.intake.noteArrival(err, room)
	}
	contents := w.readInbox(ctx, st)
	if errors.Is(err, offsite.ErrDisconnected) {
		return err
	}
	isFull := errors.Is(err, repository.ErrFull)
	if st.source != nil {
		w.expire(ctx, st, inbox, contents.Points, isFull)
	} else if err == nil {
		w.expireAtHome(ctx, st, contents.Points, point)
	}
	if isFull {
		err = errNoRoom(st, inbox.Reserve, err)
	}
	if w.report(ctx, ofReceiving, err); err != nil {
		return err
	}
	if point.ID == contents.Newest().ID {
		err = w.claims.updateProgress(w.id, func(p *progress) { p.Point, p.Taken, p.SentBytes = point.ID, taken, 0 })
	}
	if err != nil || offer.Move == nil {
		return err
	}
	if err = w.prepareMove(ctx, candidate{st, inbox.Store, point}, *offer.Move); err == nil {
		w.update(func(now *workerState) { now.offeredMove = offer.Move.ID })
	}
	return err
}

func (w *worker) expire(ctx context.Context, st standing, inbox offsite.Inbox, points []offsite.Point, isFull bool) {
	var err error
	expired := offsite.Expired(points, st.source.KeepDays, offsite.ReadClock())
	expired = slices.DeleteFunc(expired, func(p offsite.Point) bool { return w.service.isInUse(p.Snapshot) })
	for _, point := range expired {
		err = errors.Join(err, inbox.Store.Remove(ctx, point.Key))
	}
	if err != nil && ctx.Err() == nil {
		w.Log.Warn("cannot remove expired recovery points", "site", st.claim.Site, "guest", w.id, "error", err)
	}
	w.inboxes.noteGarbage(st.claim.Site, len(expired) > 0, isFull)
}

// isInUse reports whether a guest, a command or a handover needs a point.
func (s *Service) isInUse(point snapshot.Snapshot) bool {
	st, err := s.claims.standingOf(point.VM)
	isAwaited := st.claim.Point == point.ID && st.claim.Stage < offsite.Held &&
		(st.claim.IsOwn || st.progress == nil || st.progress.Arrived < st.claim.Tenure.Generation)
	standsForGuest := st.awaitsRemoval() && st.claim.Tenure.HandoverPoint == point.ID // see removeMoved
	return err != nil || isAwaited || standsForGuest || s.inboxes.isPinned(point.ID) || snapshots.ReaderOf(s.Guests, point.ID) != nil
}

// serveReads lets a source list its guests and their points, and read those.
func (s *Service) serveReads(ctx context.Context, source, id string, session *offsite.Session) error {
	st, err := s.claims.withSite(standing{id: id}, source)
	if err != nil || st.source == nil {
		return cmp.Or(err, errNoSite(source))
	}
	if err := session.SendStatus(offsite.Status{Site: offsite.Acceptor}); err != nil {
		return nil
	}
	session.Listen(func(offsite.Status) {})
	defer keepAlive(ctx, session, offsite.Acceptor)()
	var disk *openDisk
	defer func() { disk.close() }()
	_ = session.Serve(ctx, offsite.Handler{
		List: func() (offsite.Listing, error) { return s.list(ctx, st) },
		Read: func(request offsite.ReadRequest, p []byte) (err error) {
			if disk == nil || disk.point != request.Point || disk.name != request.Disk {
				disk.close()
				if disk, err = s.openLocalDisk(ctx, st, request.Point, request.Disk); err != nil {
					return err
				}
			}
			return disk.read(ctx, p, request.Offset)
		},
	})
	return nil
}

// list describes the points of a guest, or a source's guests if st has none.
func (s *Service) list(ctx context.Context, st standing) (listing offsite.Listing, _ error) {
	if st.id == "" {
		all, err := s.claims.standings()
		listing.Guests = map[string]string{}
		listing.Settings = map[string]offsite.Settings{}
		for _, other := range all {
			if other.claim.Site == st.claim.Site && other.progress != nil {
				listing.Guests[other.id] = cmp.Or(other.progress.Name, other.name())
				listing.Settings[other.id] = offsite.Settings{RPO: other.rpo(), Rate: other.progress.Rate, StartsIfUnreachable: other.startsIfUnreachable()}
			}
		}
		return listing, err
	}
	_, points, err := s.pointsOf(ctx, st)
	for _, point := range points {
		listing.Points = append(listing.Points, point.Summary(time.Now()))
	}
	if st.source != nil {
		for i, verdict := range offsite.Retain(points, st.source.KeepDays, offsite.ReadClock()) {
			listing.Points[i].KeptFor = verdict.KeptFor
		}
	}
	return listing, err
}
