package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/offsite"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// pointsPerRPO leaves two thirds of the RPO for a point to be taken and sent, and for a cut of the line.
const pointsPerRPO = 3

// outbox is the holder's state between two points.
type outbox struct {
	nextAt    time.Time // of the next point
	retryAt   time.Time // after a failure
	sentBytes int64     // of the current point
	unsent    string    // a point whose transfer was cut off
	delivered string
	receiver  string // the site that has acknowledged it
	answered  string // the last MoveRequest
	refused   string // a point that the other site has, and did not acknowledge again
	lastRead  reading
}

// sendPoints sends for as long as this site holds the guest. It takes a point only while the other site is connected, so that
// a dead line costs nothing.
func (w *worker) sendPoints(ctx context.Context) {
	_ = w.until(ctx, func(st standing, now workerState) (bool, error) {
		if now.session == nil || now.session.Err() != nil || !now.session.Theirs().Tenure.Is(st.claim.Tenure) {
			return false, nil
		}
		select {
		case w.sending <- struct{}{}:
			defer func() { <-w.sending }()
		default:
			return false, nil
		}
		theirs, out := now.session.Theirs(), &w.outbox
		if now.isPointWanted {
			out.nextAt, out.retryAt = time.Time{}, time.Time{}
			w.update(func(now *workerState) { now.isPointWanted = false })
		}
		isResuming := out.unsent != "" || theirs.Incomplete != "" && theirs.Incomplete != out.delivered
		switch handover := st.claim.Tenure.HandoverPoint; {
		case st.claim.IsHeld() && theirs.Request.ID != "" && theirs.Request.ID != out.answered:
			out.answered = theirs.Request.ID
			w.moveOnRequest(ctx, theirs.Request)
		case time.Now().Before(out.retryAt):
		case st.claim.IsHeld() && st.guest != nil && theirs.Stage == offsite.Released && st.rpo() > 0 && (isResuming || time.Now().After(out.nextAt)):
			_, err := w.sendPoint(ctx, st, now.session, nil, func(int64) {})
			w.concludeAttempt(ctx, st, cmp.Or(err, out.lastRead.whyLate(st.rpo())))
		case !st.claim.IsOwn && handover != "" && theirs.Stage == offsite.Known && theirs.Newest != handover:
			w.concludeAttempt(ctx, st, w.resend(ctx, st, now.session))
			out.retryAt = time.Now().Add(offsite.Heartbeat)
		case !st.claim.IsHeld():
			w.report(ctx, ofSending, nil)
		}
		return false, nil
	})
}

func (w *worker) concludeAttempt(ctx context.Context, st standing, err error) {
	switch {
	case errors.Is(err, offsite.ErrDisconnected):
		return
	case errors.Is(err, snapshots.ErrBusy):
		w.outbox.retryAt = time.Now().Add(tick / 2)
	case err != nil:
		w.outbox.retryAt = time.Now().Add(min(st.rpo()/pointsPerRPO, time.Minute))
	}
	w.report(ctx, ofSending, fromSite(st.claim.Site, err))
}

// sendPoint completes the transfer that was cut off, or else sends a new point. The caller must hold w.sending.
func (w *worker) sendPoint(ctx context.Context, st standing, session *offsite.Session, move *offsite.MoveRequest, onProgress func(int64),
) (point snapshot.Snapshot, err error) {
	if err := checkStaysEncrypted(ctx, st, session.Theirs()); err != nil {
		return point, err
	}
	w.noteExposure(ctx, st, session)
	store, own, err := w.ownPoints(ctx)
	if err != nil {
		return point, err
	}
	out, theirs := &w.outbox, session.Theirs()
	wanted := cmp.Or(out.unsent, theirs.Incomplete)
	taken := time.Now()
	show, hide := w.showActivity()
	defer hide()
	if len(own) > 0 {
		point = own[len(own)-1]
	}
	switch i := slices.IndexFunc(own, func(p snapshot.Snapshot) bool { return p.ID == wanted && p.ID != out.delivered }); {
	case i >= 0:
		point, taken = own[i], own[i].Time
	case point.ID != out.refused && snapshots.IsUnchanged(st.guest, point):
		out.nextAt = taken.Add(st.rpo() / pointsPerRPO)
	case point.ID != out.refused && out.lastRead.stillHolds(st.guest, point, st.rpo()):
		out.nextAt, taken = taken.Add(st.rpo()/pointsPerRPO), out.lastRead.lastEqual()
	default:
		read := beginReading(st.guest)
		if point, err = w.Snapshots.TakeRecoveryPoint(ctx, st.guest, point.ID, func(n int64) { show(offsite.Activity{ReadBytes: n}) }); err != nil {
			return point, fmt.Errorf("take a recovery point: %w", err)
		}
		read.point, read.took = point.ID, time.Since(read.began)
		out.lastRead = read
		out.nextAt, taken = taken.Add(st.rpo()/pointsPerRPO), point.Time
		w.removeLocalPoints(ctx, point.ID, theirs.Newest)
		onProgress(0) // a move's patience with the line begins after the reading
	}
	if point.ID != out.unsent {
		out.sentBytes = 0
	}
	before, beforeCut := session.SentBytes(), out.sentBytes
	err = session.Send(ctx, offsite.Outgoing{Store: store, Point: point, Age: max(0, time.Since(taken)), Move: move, OnProgress: func(sent int64) {
		out.sentBytes = beforeCut + sent
		show(offsite.Activity{SentBytes: out.sentBytes})
		onProgress(out.sentBytes)
	}})
	out.unsent = ""
	switch {
	case errors.Is(err, offsite.ErrDisconnected):
		out.unsent = point.ID
	case errors.As(err, new(offsite.Refusal)) && point.ID == theirs.Newest:
		out.refused = point.ID
	case errors.Is(err, repository.ErrDamaged): // the next point reads the guest's disks again
		_, failure := store.Scrub(ctx)
		err = errors.Join(err, failure)
		w.removeLocalPoints(ctx)
	}
	if err != nil {
		return point, err
	}
	out.delivered, out.receiver = point.ID, theirs.Site
	w.removeLocalPoints(ctx, point.ID)
	return point, w.claims.updateProgress(w.id, func(p *progress) { p.Point, p.Taken, p.SentBytes = point.ID, taken, session.SentBytes()-before })
}

// activityInterval is long, because both sites store what they show.
const activityInterval = 10 * time.Second

func (w *worker) showActivity() (show func(offsite.Activity), hide func()) {
	shownAt := time.Now()
	set := func(a offsite.Activity) { w.update(func(now *workerState) { now.activity = a }) }
	show = func(a offsite.Activity) {
		if time.Since(shownAt) > activityInterval {
			shownAt = time.Now()
			set(a)
		}
	}
	return show, func() { set(offsite.Activity{}) }
}

// resend gives the point of a handover to a node of the other site that lacks it.
func (w *worker) resend(ctx context.Context, st standing, session *offsite.Session) error {
	if session.Protocol().KnowsEncryption() { // release 0.5.0 does not say whether it has the former guest
		if err := checkStaysEncrypted(ctx, st, session.Theirs()); err != nil {
			return err
		}
	}
	store, points, err := w.service.pointsOf(ctx, st)
	id := st.claim.Tenure.HandoverPoint
	if i := slices.IndexFunc(points, func(p offsite.Point) bool { return p.ID == id }); i >= 0 {
		return session.Send(ctx, offsite.Outgoing{Store: store, Point: points[i].Snapshot})
	}
	return cmp.Or(err, fmt.Errorf("site %s waits for point %s, which node %s lacks", st.claim.Site, id, w.Node))
}

// ownPoints returns the points that this node has taken of the guest, oldest first.
func (w *worker) ownPoints(ctx context.Context) (*snapshot.Store, []snapshot.Snapshot, error) {
	store, err := w.Snapshots.Local.Open(ctx)
	if err != nil {
		return nil, nil, err
	}
	list, err := store.ListOfGuest(ctx, w.id)
	return store, slices.DeleteFunc(list, func(p snapshot.Snapshot) bool { return !p.RecoveryPoint || p.Provenance != "" }), err
}

// removeLocalPoints removes the guest's points from this node's snapshot store, except those to keep and those in use.
func (w *worker) removeLocalPoints(ctx context.Context, keep ...string) {
	store, err := w.Snapshots.Local.Open(ctx)
	st, failure := w.claims.standingOf(w.id)
	if err = cmp.Or(err, failure); err == nil {
		err = w.keepCopies(ctx, st, w.needsSnapshot(st))
	}
	var list []snapshot.Snapshot
	if err == nil {
		list, err = store.ListOfGuest(ctx, w.id)
	}
	list = slices.DeleteFunc(list, func(p snapshot.Snapshot) bool { return !p.RecoveryPoint })
	left := len(list)
	for _, point := range list {
		if !slices.Contains(keep, point.ID) && !w.service.isInUse(point) {
			left--
			err = errors.Join(err, w.Snapshots.RemoveRecoveryPoint(ctx, point, left == 0))
		}
	}
	if err != nil && ctx.Err() == nil {
		w.Log.Warn("cannot remove old recovery points", "guest", w.id, "error", err)
	}
}

// removeStalePoints frees this node's store of the points of guests that have left it, or are no longer replicated.
func (s *Service) removeStalePoints(ctx context.Context) {
	all, _ := s.claims.standings() // Run reports an error
	for _, st := range all {
		if st.enabled != nil && !st.claim.IsOwn && (st.progress == nil || st.progress.Point == "") {
			continue // the database was lost, and no longer says which point is the last
		}
		isSettled := st.claim.Stage == offsite.Released || st.claim.Stage == offsite.Held
		isHere := s.claims.responsibleNode(st) == s.Node
		isNeeded := isHere && st.isReplicating() && (st.claim.IsHeld() && st.guest != nil || !st.claim.IsOwn && st.site != nil)
		if w := s.workerOf(st.id); isSettled && !isNeeded && s.Snapshots.Local.Exists() {
			var last string // a guest may return before its new owner has sent a point
			if st.progress != nil && (st.source == nil || st.claim.IsHeld()) && (st.guest != nil || !st.claim.IsHeld()) {
				last = st.progress.Point
			}
			w.removeLocalPoints(ctx, last)
		}
	}
}
