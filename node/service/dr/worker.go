package dr

import (
	"cmp"
	"context"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/service"
)

// worker is what this agent knows and does about one guest. Its goroutines run only while this node is responsible.
type worker struct {
	*service.Base
	*Deps
	id string

	service    *Service // for the checks and the dialing that commands use too
	claims     *claims
	inboxes    *inboxes
	intake     *intake
	clearances *clearances
	lifetime   context.Context // the agent's

	sending chan struct{} // full while a point is taken or sent, and during a move
	keeping sync.Mutex    // held while points become snapshots
	outbox  outbox        // guarded by sending

	removal struct { // the last attempt to remove the former guest; owned by followClaim
		err error
		at  time.Time
	}

	mu      sync.Mutex
	changed chan struct{} // closed and replaced by wake
	now     workerState
}

type workerState struct {
	session      *offsite.Session // the one that replicates, or nil
	sessionEnded chan struct{}    // closed once it has stored all that it has received
	theirs       offsite.Status   // the last status, on a session of any purpose

	newest, incomplete        string // of the inbox
	problems                  [problemKinds]string
	request                   offsite.MoveRequest
	declined                  string // names the request or the takeover that has failed last
	reason                    *api.Error
	warnings                  []string // of the last takeover
	handoverWarning           string
	exposure                  string // see noteExposure
	activity                  offsite.Activity
	offeredMove, verifiedMove string // IDs of requests
	question                  string
	isPointWanted             bool // ahead of the interval

	chosenFor string // the last MoveRequest of this node
	chosen    choices
}

// The activities that can have a problem, in the order in which they are reported.
const (
	ofStage = iota
	ofLine
	ofReceiving
	ofSending
	problemKinds
)

func (s *Service) workerOf(id string) *worker {
	w, exists := s.workers.Load(id)
	if !exists {
		w, _ = s.workers.LoadOrStore(id, &worker{
			Base: &s.Base, Deps: &s.Deps, id: id,
			service: s, claims: s.claims, inboxes: s.inboxes, intake: s.inboxes.intakeOf(id), clearances: s.clearances, lifetime: s.lifetime,
			sending: make(chan struct{}, 1), changed: make(chan struct{}),
		})
	}
	return w.(*worker)
}

func (w *worker) watch() (workerState, <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.now, w.changed
}

func (w *worker) state() workerState {
	now, _ := w.watch()
	return now
}

func (w *worker) update(change func(*workerState)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change(&w.now)
	close(w.changed)
	w.changed = make(chan struct{})
}

func (w *worker) wake() { w.update(func(*workerState) {}) }

// until calls step after every change and every tick, until it is done or fails.
func (w *worker) until(ctx context.Context, step func(standing, workerState) (isDone bool, _ error)) error {
	ticker := time.NewTicker(tick)
	defer ticker.Stop()
	for ctx.Err() == nil {
		now, changed := w.watch()
		st, err := w.claims.standingOf(w.id)
		if err != nil {
			w.Log.Warn("cannot read the state of disaster recovery", "guest", w.id, "error", err)
		} else if isDone, err := step(st, now); isDone || err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ticker.C:
		case <-ctx.Done():
		}
	}
	return context.Cause(ctx)
}

func (w *worker) run(ctx context.Context) {
	var tasks sync.WaitGroup
	tasks.Go(func() { w.followClaim(ctx) })
	tasks.Go(func() { w.keepConnected(ctx) })
	tasks.Go(func() { w.sendPoints(ctx) })
	tasks.Go(func() { w.verifyForMoves(ctx) })
	tasks.Go(func() { w.watchFit(ctx) })
	tasks.Wait()
	w.update(func(now *workerState) { now.problems = [problemKinds]string{} })
}

func (now workerState) problem() string { return cmp.Or(now.problems[:]...) }

// report sets or clears the problem of an activity.
func (w *worker) report(ctx context.Context, activity int, err error) {
	text := ""
	if err != nil {
		text = describe(err)
	}
	if ctx.Err() == nil && w.state().problems[activity] != text {
		w.update(func(now *workerState) { now.problems[activity] = text })
		if err != nil {
			w.Log.Info("disaster recovery has a problem", "guest", w.id, "error", err)
		}
	}
}

func describe(err error) string {
	failure := api.AsError(err)
	if failure.Hint == "" {
		return events.JoinLines(failure.Message)
	}
	return events.JoinLines(failure.Message + ". " + failure.Hint)
}
