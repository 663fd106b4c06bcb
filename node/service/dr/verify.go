package dr

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/snapshot/repository"
)

// verifyForMoves reads the newest point once for each move, while the guest still runs. Equal hashes do not show that the blocks
// which the point has inherited are still readable.
func (w *worker) verifyForMoves(ctx context.Context) {
	_ = w.until(ctx, func(st standing, now workerState) (bool, error) {
		if now.offeredMove == "" || now.offeredMove == now.verifiedMove || now.offeredMove == now.declined {
			return false, nil
		}
		err := w.verifyNewest(ctx, st)
		if err == nil {
			err = w.keepFormerDisksAhead(ctx)
		}
		w.update(func(now *workerState) { // a move that was repeated meanwhile gets this result
			if err == nil {
				now.verifiedMove = now.offeredMove
			} else {
				now.declined, now.reason = now.offeredMove, api.AsError(err)
			}
			now.offeredMove = ""
		})
		return false, nil
	})
}

func (w *worker) verifyNewest(ctx context.Context, st standing) error {
	w.intake.lock()
	store, points, err := w.service.pointsOf(ctx, st)
	point := offsite.Contents{Points: points}.Newest()
	defer w.inboxes.pin(point.ID)()
	w.intake.unlock()
	if err == nil {
		_, err = store.Verify(ctx, point.Key)
	}
	if !errors.Is(err, repository.ErrDamaged) {
		return err
	}
	_, failure := store.Scrub(ctx)
	text := fmt.Sprintf("the copy of %s on node %s is damaged: %s", st.name(), w.Node, describe(errors.Join(err, failure)))
	w.Journal.Record(events.Alarm, "dr-damaged", "", text)
	return api.Errorf(api.Failed, "%s", text).WithHint("The next points repair it. Check that node's drive, and repeat the move.")
}

// keepFormerDisksAhead does the reading for which a takeover would otherwise keep the guest waiting.
func (w *worker) keepFormerDisksAhead(ctx context.Context) error {
	st, err := w.claims.standingOf(w.id)
	if err != nil || !st.hasOwnGuest() || st.claim.IsOwn {
		return err
	}
	return w.keepFormerDisks(ctx, st, offsite.NextGeneration(st.claim.Tenure.Generation, st.self()))
}

// awaitVerification returns false if the next point is due first, or the other site may have forgotten the move.
// The caller must hold w.sending.
func (w *worker) awaitVerification(ctx context.Context, request offsite.MoveRequest) (isVerified bool, _ error) {
	session := w.state().session
	err := w.until(ctx, func(_ standing, now workerState) (bool, error) {
		if now.theirs.Declined == request.ID && now.theirs.Reason != nil {
			return true, offsite.Refusal{Reason: now.theirs.Reason}
		}
		isVerified = now.theirs.Verified == request.ID
		return isVerified || now.session == nil || now.session != session || time.Now().After(w.outbox.nextAt), nil
	})
	return isVerified, err
}
