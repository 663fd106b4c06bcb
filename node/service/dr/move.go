package dr

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/migration"
	"vmctl/node/service/snapshots"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm/wait"
)

const (
	// The guest is shut down after a point that took less than shortRound, or after maxRounds.
	shortRound = 10 * time.Second
	maxRounds  = 6
	// linePatience is how long a move waits for a line that is down, or for a guest that is busy.
	linePatience = time.Minute
	// arrivalTimeout limits how long the command waits for the other site to start the guest.
	arrivalTimeout = 5 * time.Minute
)

// Move implements api.DisasterRecovery.
func (s *Service) Move(ctx context.Context, guestName, site string, o api.DRMoveOptions, onProgress func(api.DRProgress)) (work api.DRProgress, _ error) {
	if o.Force && !o.Here {
		return work, api.Errorf(api.Usage, "move %s: only the site that gets a guest can skip the checks that protect its other guests", guestName).
			WithHint("Run `vmctl dr move %s --from SITE --force` there.", guestName)
	}

	st, err := s.find(guestName, site)
	if err != nil && o.Here && api.AsError(err).Code == api.NotFound {
		st, err = s.discover(ctx, guestName, site, &work)
	}
	if err != nil {
		return work, err
	}
	w, attempt := s.workerOf(st.id), "move "+st.name()
	if node := s.claims.responsibleNode(st); node != s.Node {
		return work, api.Errorf(api.Conflict, "%s: node %s has become responsible for it", attempt, node).WithHint("Try again.")
	}
	request := offsite.MoveRequest{ID: rand.Text(), Name: o.As, StopTimeout: service.Seconds(o.StopTimeoutSeconds), Size: offsite.Size(o.GuestSize)}
	work.VM = st.name()
	report := func(phase api.DRPhase, sent int64) { work.Phase, work.SentBytes = phase, sent; onProgress(work) }
	switch {
	case st.claim.IsOwn == o.Here && st.claim.Tenure.HandoverPoint != "": // an earlier command has got this far
	case st.claim.IsOwn == o.Here:
		return work, api.Errorf(api.Conflict, "%s: that site already has it", attempt).WithHint("See `vmctl dr status`.")
	case !st.isReplicating():
		return work, api.Errorf(api.Conflict, "%s: it is not replicated", attempt).WithHint("Run `vmctl dr enable %s --to %s` first.", st.name(), st.claim.Site)
	case o.Here:
		err = w.requestMove(ctx, st, request, o, report)
	default:
		report(api.DRSending, 0)
		select {
		case w.sending <- struct{}{}:
			work.Warnings, err = w.handOver(ctx, request, report)
			<-w.sending
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	if err == nil {
		st, err = s.claims.standingOf(st.id)
	}
	if err != nil {
		return work, service.Prefixed(attempt, fromSite(st.claim.Site, err))
	}
	report(api.DRStarting, work.SentBytes)
	ctx, cancel := context.WithTimeoutCause(ctx, arrivalTimeout, api.Errorf(api.Unreachable, "%s: it is handed over, but has not started yet", attempt).
		WithHint("The move continues; see `vmctl dr status`. If the other site is lost, use `vmctl dr promote`."))
	defer cancel()
	if err := w.awaitTakeover(ctx, st.claim.Tenure); err != nil {
		return work, err
	}
	if work.Phase = api.DRDone; o.Here {
		now := w.state()
		work.Warnings = slices.Concat(work.Warnings, now.warnings)
		if now.theirs.Warning != "" {
			work.Warnings = append(work.Warnings, plain(now.theirs.Warning))
		}
	} else {
		work.Warnings = append(work.Warnings, arrivalWarnings(st.claim.Site, w.state().theirs)...)
	}
	return work, nil
}

// discover makes a site that was rebuilt know a guest that the other site holds.
func (s *Service) discover(ctx context.Context, guestName, site string, work *api.DRProgress) (standing, error) {
	st, err := s.claims.withSite(standing{}, site)
	if err != nil || st.site == nil {
		return st, cmp.Or(err, errNoSite(site))
	}
	listing, err := s.listWherever(ctx, st)
	for id, name := range listing.Guests {
		if (name == guestName || id == guestName) && uuid.Validate(id) == nil {
			if st.id != "" {
				return st, api.Errorf(api.Conflict, "site %s has several guests named %s", site, guestName).WithHint("Give its UUID.")
			}
			st.id = id
		}
	}
	if st.id == "" {
		return st, cmp.Or(err, error(api.Errorf(api.NotFound, "site %s has no guest named %.70q from this site", site, guestName)))
	}
	if st, err = s.workerOf(st.id).ask(ctx, st); err != nil {
		return st, err
	}
	if st.claim.Tenure.Holder != offsite.Acceptor {
		return st, api.Errorf(api.Conflict, "site %s has only recovery points of %s", site, guestName).WithHint("First run `vmctl dr promote %s` there.", guestName)
	}
	work.Warnings, err = s.enableAsRemembered(st.id, listing.Guests[st.id], listing)
	if err != nil {
		return st, err
	}
	return s.claims.standingOf(st.id)
}

// requestMove asks the holder to hand the guest over, and waits until it has. The holder gives up if the request is withdrawn.
func (w *worker) requestMove(ctx context.Context, st standing, request offsite.MoveRequest, o api.DRMoveOptions, report func(api.DRPhase, int64)) error {
	if mapping := (offsite.Mapping{Networks: o.Networks, Pools: o.Pools}); len(o.Networks)+len(o.Pools) > 0 {
		if st.enabled == nil {
			return api.Errorf(api.Usage, "this site maps names with `vmctl dr accept %s --map`", st.claim.Site)
		}
		mapped := *st.enabled
		mapped.Networks, mapped.Pools = o.Networks, o.Pools
		if err := w.service.checkMapping(mapping); err != nil {
			return err
		}
		if err := w.claims.setEnabled(w.id, &mapped); err != nil {
			return err
		}
	}
	w.update(func(now *workerState) {
		now.request = request
		now.chosenFor = request.ID
		now.chosen = choices{name: o.As, mapping: offsite.Mapping{Networks: o.Networks, Pools: o.Pools}, size: o.GuestSize, force: o.Force}
	})
	defer w.update(func(now *workerState) { now.request = offsite.MoveRequest{} })
	connectedAt := time.Now()
	return w.until(ctx, func(st standing, now workerState) (bool, error) {
		if now.offeredMove == request.ID && now.verifiedMove != request.ID {
			report(api.DRChecking, 0)
		} else {
			report(api.DRSending, now.theirs.Activity.SentBytes)
		}
		switch {
		case st.claim.IsOwn:
			return true, nil
		case now.theirs.Declined == request.ID && now.theirs.Reason != nil:
			return true, offsite.Refusal{Reason: now.theirs.Reason}
		case now.request.ID != request.ID:
			return true, api.Errorf(api.Conflict, "another command has taken the move over")
		case now.session != nil:
			connectedAt = time.Now()
		case time.Since(connectedAt) > linePatience:
			return true, api.Errorf(api.Unreachable, "%s", cmp.Or(now.problem(), "site "+st.claim.Site+" is not connected")).
				WithHint("If it has handed the guest over already, the move continues when it answers.")
		}
		return false, nil
	})
}

// moveOnRequest hands the guest over because the other site has asked. The caller must hold w.sending.
func (w *worker) moveOnRequest(ctx context.Context, request offsite.MoveRequest) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		cancel(w.until(ctx, func(_ standing, now workerState) (bool, error) {
			if now.session != nil && now.session.Theirs().Request.ID != request.ID {
				return true, errors.New("the other site has withdrawn its request")
			}
			return false, nil
		}))
	})()
	if _, err := w.handOver(ctx, request, func(api.DRPhase, int64) {}); err != nil {
		if refusal, isTheirs := errors.AsType[offsite.Refusal](err); isTheirs {
			err = refusal.Reason
		}
		w.decline(request.ID, err)
	}
}

// handOver sends the guest's last state, and gives the guest up. The caller must hold w.sending.
func (w *worker) handOver(ctx context.Context, request offsite.MoveRequest, report func(api.DRPhase, int64)) (warnings []string, _ error) {
	st, err := w.claims.standingOf(w.id)
	if err != nil {
		return nil, err
	}
	g, err := w.OwnedGuest(w.id)
	if err != nil {
		return nil, err
	}

	move := operation.MoveSiteParams{Site: st.claim.Site, Name: request.Name, StopTimeout: request.StopTimeout}
	command := guest.Command{Kind: operation.MoveSite, Params: move, Attempt: "hand over"}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		warnings, err = w.moveToOtherSite(ctx, g, op, move, request, report)
		return err
	})
	return warnings, err
}

func (w *worker) moveToOtherSite(ctx context.Context, g *guest.Guest, op *guest.Operation, move operation.MoveSiteParams,
	request offsite.MoveRequest, report func(api.DRPhase, int64),
) (warnings []string, err error) {
	for rounds := 0; ; {
		began := time.Now()
		if _, err := w.sendPatiently(ctx, request, report); err != nil {
			return nil, err
		}
		report(api.DRChecking, 0)
		if isVerified, err := w.awaitVerification(ctx, request); err != nil {
			return nil, err
		} else if !isVerified {
			continue
		}
		if rounds++; time.Since(began) < shortRound || rounds == maxRounds {
			break
		}
	}
	if err := op.Claim(ctx, "hand over", operation.All); err != nil {
		return nil, err
	}
	if err := migration.CheckMayLeave(g, "hand over"); err != nil {
		return nil, err
	}
	move.Starts = g.ShouldRun()
	op.Plan(move)
	if err := op.Store(); err != nil {
		return nil, err
	}
	warnings, err = w.commitMove(ctx, g, op, move, request, report)
	w.update(func(now *workerState) { now.handoverWarning = strings.Join(warnings, "; ") })
	stored, isStored := g.OwnedOperations().Find(op.Header().Is)
	if !isStored || w.Guests.IsAgentStopping() {
		return warnings, cmp.Or(err, error(api.Errorf(api.Conflict, "this node has lost the guest, whose new owner ends the move")))
	}
	failure := w.finishOwnMove(operation.WithJob(w.lifetime, operation.JobOf(ctx)), g, operation.As[operation.MoveSiteParams](stored))
	if failure == nil || errors.Is(failure, guest.ErrGaveUp) {
		op.SetEnding(operation.Drop)
	}
	return warnings, cmp.Or(err, failure)
}

// storedMove is a move to another site.
type storedMove = operation.Stored[operation.MoveSiteParams]

// finishOwnMove is finishMove for the agent that began the move, and has told the other site all along that the guest runs.
func (w *worker) finishOwnMove(ctx context.Context, g *guest.Guest, op storedMove) error {
	if !op.Committed && op.Params.Starts {
		w.clearances.permit(w.id)
	}
	_, err := w.service.finishMove(ctx, g, op)
	return err
}

// commitMove shuts the guest down, and sends its last point. The write that names this point is the commit point.
func (w *worker) commitMove(ctx context.Context, g *guest.Guest, op *guest.Operation, move operation.MoveSiteParams,
	request offsite.MoveRequest, report func(api.DRPhase, int64),
) (warnings []string, _ error) {
	if g.ShouldRun() || g.IsRunning() {
		report(api.DRStopping, 0)
		v, err := w.Power.Act(ctx, w.id, api.Stop, api.LifecycleOptions{Bound: request.StopTimeout})
		if warnings = v.Warnings; err != nil {
			return warnings, err
		}
	}
	awaitChangeTokens(ctx, g)
	w.outbox.unsent, w.outbox.lastRead = "", reading{}
	stoppedAt := time.Now()
	point, err := w.sendPatiently(ctx, request, report)
	if err != nil {
		return warnings, err
	}
	if g.ShouldRun() || g.IsRunning() || point.Time.Before(stoppedAt) && !snapshots.IsUnchanged(g, point) {
		return warnings, api.Errorf(api.Conflict, "it has changed after its last point").WithHint("Try again.")
	}
	st, err := w.claims.standingOf(w.id)
	if err != nil || !st.claim.IsHeld() {
		return warnings, cmp.Or(err, error(api.Errorf(api.Conflict, "the other site has promoted it meanwhile")))
	}

	move.Point = point.ID
	move.Holder = w.outbox.receiver
	move.Generation = offsite.NextGeneration(st.claim.Tenure.Generation, move.Holder)
	return warnings, op.Commit(move)
}

// sendPatiently sends a point for a move, across cuts of the line.
func (w *worker) sendPatiently(ctx context.Context, request offsite.MoveRequest, report func(api.DRPhase, int64)) (point snapshot.Snapshot, _ error) {
	var obstacle error
	report(api.DRSending, 0)
	for patientUntil := time.Now().Add(linePatience); time.Now().Before(patientUntil); {
		st, err := w.claims.standingOf(w.id)
		now := w.state()
		switch {
		case err != nil:
			return point, err
		case !st.claim.IsHeld() || st.guest == nil || !st.guest.IsOwner():
			return point, api.Errorf(api.Conflict, "this node has lost the guest")
		case now.session == nil || now.session.Err() != nil:
			obstacle = api.Errorf(api.Unreachable, "%s", cmp.Or(now.problems[ofLine], "site "+st.claim.Site+" is not connected"))
		case now.session.Theirs().Stage != offsite.Released || !now.session.Theirs().Tenure.Is(st.claim.Tenure):
			obstacle = api.Errorf(api.Conflict, "site %s is still saving the guest's former disks", st.claim.Site)
		default:
			var reportedAt time.Time
			point, obstacle = w.sendPoint(ctx, st, now.session, &request, func(sent int64) {
				if patientUntil = time.Now().Add(linePatience); time.Since(reportedAt) > tick/4 {
					reportedAt = time.Now()
					report(api.DRSending, sent)
				}
			})
			if !errors.Is(obstacle, offsite.ErrDisconnected) && !errors.Is(obstacle, snapshots.ErrBusy) {
				w.report(ctx, ofSending, nil) // the command reports a failure
				return point, obstacle
			}
		}
		if !wait.Sleep(ctx, tick/10) {
			return point, context.Cause(ctx)
		}
	}
	return point, obstacle
}

// AddRecoverers has interrupted moves and tests ended.
func (s *Service) AddRecoverers(r guest.Recoverers) {
	guest.Register(r, operation.MoveSite, guest.Recoverer[operation.MoveSiteParams]{Recover: s.finishMove})
	guest.RegisterOnHost(r, operation.RecoveryTest, guest.HostRecoverer[operation.RecoveryTestParams]{Recover: s.undoTest})
}

// finishMove tells the other site of a committed move, and starts the guest again after any other.
func (s *Service) finishMove(ctx context.Context, g *guest.Guest, op storedMove) (isCompleted bool, _ error) {
	if !op.Committed {
		return false, s.undoMove(ctx, g, op)
	}
	// A partner that did not know the commit point would undo the move after a failover, and its writes would be lost later.
	if err := g.Replica.MakeFinal(ctx, op.Header); err != nil {
		return false, err
	}
	kept := s.workerOf(g.ID).fingerprint(ctx, s.Node, op.Params.Point)
	lock := s.claims.lock(g.ID)
	st, err := s.claims.standingOf(g.ID)
	if err == nil && st.claim.Tenure.Generation < op.Params.Generation {
		move := op.Params
		tenure := offsite.Tenure{Generation: move.Generation, Holder: move.Holder, HandoverPoint: move.Point, Starts: move.Starts, Name: move.Name}
		st.claim.Kept = kept
		if err = lock.store(st.claim.Next(tenure, false)); err == nil {
			s.Journal.Record(events.Info, "dr-moved", g.Name(), fmt.Sprintf("%s was handed over to site %s", g.Name(), move.Site))
		}
	}
	lock.unlock()
	s.Peers.SyncAll(ctx)
	return true, err
}

// undoMove starts the guest again. One that still runs starts again if it obeys the request to shut down.
func (s *Service) undoMove(ctx context.Context, g *guest.Guest, op storedMove) error {
	if !op.Params.Starts || (g.ShouldRun() && !g.Power.IsAskedToStop()) || s.CheckHeld(g.ID) != nil {
		return nil
	}
	return g.Step(func() error {
		err := s.Power.StartGuest(ctx, g, true)
		if err != nil && g.ShouldRun() { // it keeps trying, also if it must ask first
			return fmt.Errorf("%w: %w", guest.ErrGaveUp, err)
		}
		return err
	})
}
