package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm/localtime"
)

const stageRetryDelay = 3 * time.Second

// followClaim takes this site through the stages of the claim in force, until ctx is done.
func (w *worker) followClaim(ctx context.Context) {
	var retryAt time.Time
	var failed offsite.Claim
	connectedAt, wasOpen := time.Now(), false
	_ = w.until(ctx, func(st standing, now workerState) (bool, error) {
		isOpen := st.rpo() == 0 || st.startsIfUnreachable()
		wasOpen = st.source != nil && (wasOpen || isOpen)
		if now.session != nil {
			connectedAt = time.Now()
		} else if st.source != nil && time.Since(connectedAt) > connectTimeout {
			now.problems[ofLine] = "site " + st.claim.Site + " is not connected"
		}
		if st.progress != nil {
			w.shareState(st, now)
		}
		if st.source != nil && st.progress != nil && !st.progress.ExpectsSource {
			_ = w.claims.changeProgress(w.id, false, func(p *progress) { p.ExpectsSource = true }) // the next tick tries again
		}
		if time.Now().Before(retryAt) && st.claim.Compare(failed) == 0 || w.claims.responsibleNode(st) != w.Node || !w.Peers.IsTrusted() {
			return false, nil
		}
		var err error
		switch {
		case st.mustStop():
			_, err = w.Power.Act(ctx, w.id, api.Kill, api.LifecycleOptions{})
		case st.claim.IsOwn && st.claim.Stage < offsite.Held:
			if err = w.takeOver(ctx, st); errors.Is(err, errPointAwaited) {
				return false, nil
			} else if err != nil && ctx.Err() == nil {
				w.decline(takeoverID(st.claim.Tenure), withRetryHint(service.Prefixed("take "+st.name()+" over", err)))
			}
		case !st.claim.IsOwn && st.claim.Stage == offsite.Known:
			if err = w.release(ctx, st); errors.Is(err, errLeaseAwaited) {
				return false, nil
			}
		case st.awaitsRemoval():
			err = w.removeMoved(ctx, st)
		case wasOpen && !isOpen: // by a command at the other site
			err = st.informPartner(ctx)
			wasOpen = err != nil
		}
		if w.report(ctx, ofStage, err); err != nil {
			retryAt, failed = time.Now().Add(stageRetryDelay), st.claim
		}
		return false, nil
	})
}

// shareState stores what the status shows of the work at both sites.
func (w *worker) shareState(st standing, now workerState) {
	text, activity := now.problem(), now.activity
	if now.session != nil {
		theirs := now.session.Theirs()
		if activity = cmp.Or(activity, theirs.Activity); text == "" && theirs.Problem != "" {
			text = "site " + st.claim.Site + ": " + plain(theirs.Problem)
		}
	}
	if text != st.progress.Problem || activity != st.progress.Activity {
		_ = w.claims.changeProgress(w.id, false, func(p *progress) { p.Problem, p.Activity = text, activity }) // the next tick tries again
	}
}

func takeoverID(tenure offsite.Tenure) string { return fmt.Sprint("generation ", tenure.Generation) }

func (w *worker) decline(id string, reason error) {
	w.update(func(now *workerState) { now.declined, now.reason = id, api.AsError(reason) })
}

// withRetryHint is for a takeover that followClaim repeats. It does not repeat one whose guest merely fails to start.
func withRetryHint(err error) error {
	failure := api.AsError(err)
	hint := strings.TrimSpace(failure.Hint + " vmctl keeps trying; `vmctl dr status` shows how far it is.")
	return api.Errorf(failure.Code, "%s", failure.Message).WithHint("%s", hint)
}

var errPointAwaited = errors.New("the point of the handover has not arrived")

// takeOver replaces the former guest, if there is one, with an instant restore of the claim's point. Each step can be repeated.
func (w *worker) takeOver(ctx context.Context, st standing) error {
	claim := st.claim
	if claim.Stage == offsite.Cleared && st.guest != nil { // its creation is a stored operation, which starts it
		w.reportInterrupted(ctx, st)
		return w.claims.advance(w.id, claim, offsite.Held)
	}
	if err := st.checkNoUnregisteredFiles(); err != nil {
		return err
	}
	store, points, err := w.service.pointsOf(ctx, st)
	i := slices.IndexFunc(points, func(p offsite.Point) bool { return p.ID == claim.Point })
	switch {
	case err != nil:
		return err
	case i < 0 && claim.Tenure.HandoverPoint != "" && claim.Stage == offsite.Known:
		return errPointAwaited
	case i < 0:
		return fmt.Errorf("node %s lacks point %s", w.Node, claim.Point)
	}
	var left []string
	if former := st.guest; claim.Stage < offsite.Cleared {
		claim.Former = w.service.placedFormerSpec(st)
		if err := cmp.Or(w.clear(ctx, st, claim), ctx.Err()); err != nil {
			return err
		}
		st.claim, st.guest, left = claim, nil, describeLeft(former)
		if err := w.claims.advance(w.id, claim, offsite.Cleared); err != nil {
			return err
		}
	}
	snap, warnings, _ := w.service.localize(st, points[i], claim.Tenure.Name, claim.Mapping)
	snap = snapshots.Resized(snap, api.GuestSize(claim.Size))
	snap.Spec.Template = snap.Spec.Template && !claim.Tenure.Starts
	if claim.Tenure.Starts && w.claims.isFresh(w.id, claim.Tenure) {
		w.clearances.permit(w.id)
	}
	more, err := w.service.restoreInstantly(ctx, store, snap, claim.Site, claim.Tenure.Starts)
	if g := w.Guests.Get(w.id); g == nil || g.IsRemoved() || ctx.Err() != nil {
		return cmp.Or(err, ctx.Err())
	}
	more = append(more, w.reportLeftOut(st, points[i])...)
	_ = w.claims.changeProgress(w.id, false, func(p *progress) { p.Obstacle = "" }) // it is only shown
	w.update(func(now *workerState) {
		now.warnings, now.newest, now.incomplete, now.isPointWanted = slices.Concat(warnings, left, more), "", "", true
	})
	if err != nil {
		w.decline(takeoverID(claim.Tenure), err)
	} else if w.state().declined == takeoverID(claim.Tenure) {
		w.update(func(now *workerState) { now.declined, now.reason = "", nil }) // an earlier attempt has failed
	}
	text := fmt.Sprintf("%s was taken over from site %s, with its state as of %s", snap.Spec.Name, claim.Site, localtime.Format(points[i].Taken))
	w.Journal.Record(events.Warning, "dr-promoted", snap.Spec.Name, text)
	return w.claims.advance(w.id, claim, offsite.Held)
}

// clear removes the guest of an earlier tenure, and waits until it cannot return. It would then pass for the new one.
func (w *worker) clear(ctx context.Context, st standing, claim offsite.Claim) error {
	if err := st.checkUUIDIsOurs(); err != nil {
		return err
	}
	if st.guest != nil {
		// The claim names the node that continues once the guest has no owner.
		if err := w.claims.advance(w.id, claim, offsite.Known); err != nil {
			return err
		}
		if err := w.removeFormer(ctx, st); err != nil {
			return err
		}
		w.Peers.SyncAll(ctx)
	}
	isFree, err := w.Topology.AwaitUUIDFree(ctx, w.id)
	if err == nil && !isFree {
		err = api.Errorf(api.Unreachable, "another node or the witness has not yet acknowledged the removal of its former disks")
	}
	return err
}

func (st standing) checkUUIDIsOurs() error {
	if st.guest != nil && !st.claim.WasHeld {
		return api.Errorf(api.Conflict, "guest %s has its UUID", st.guest.Name()).WithHint("Remove that guest first.")
	}
	return st.checkNoUnregisteredFiles()
}

// restoreInstantly creates a guest with the snapshot's name and UUID, which streams its disks from the point while it runs.
func (s *Service) restoreInstantly(ctx context.Context, store *snapshot.Store, snap snapshot.Snapshot, site string, starts bool) ([]string, error) {
	var v api.VM
	err := s.Guests.DoCreation(ctx, operation.Create, snap.Spec.Name, func(ctx context.Context, op *guest.Creation) (err error) {
		op.InstantRestore, op.RequiredUUID = snapshots.StreamFrom(snap, storeName(site)), snap.VM
		op.Params.Starts, op.Params.Force = starts, true // the checks came before the commit point
		v, err = s.Cloner.CreateForInstantRestore(ctx, op, snap, store, true, true)
		if err != nil || !starts {
			return err
		}

		_, err = s.Power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: true})
		if err != nil {
			return snapshots.NotStartedError(v.Name, err)
		}
		return nil
	})
	return v.Warnings, err
}
