package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
)

// Bounds of a planned shutdown.
const (
	leaveBound = 2 * time.Minute        // all of it, unless the configuration says otherwise
	leaveAtOne = 4                      // guests that are handed over or stopped at a time
	copyJudged = 3 * time.Second        // after which it is known how long a copy will take
	extendBy   = 20 * time.Second       // how long the service manager waits for the next word
	stopMargin = 5 * time.Second        // of the bound, at most, kept for ending QEMU by force
	tellBound  = 300 * time.Millisecond // for notifications when the agent stops
	tellLast   = 3 * time.Second        // and when the node is shut down
)

// HostPower is what the agent must know of the host's own power and asks of who
// runs it.
type HostPower interface {
	// Stopping says whether the host is shutting down.
	Stopping(ctx context.Context) bool
	// Extend asks the service manager to wait as long for the end of this process.
	Extend(d time.Duration)
	// StopService asks the service manager not to start the agent again, and to
	// end this process; false: there is no such manager.
	StopService(ctx context.Context) (bool, error)
}

// Shutdown implements api.Hosts: this node gives its protected guests to the
// peer, stops the others, and then its agent ends. The users' wishes that they
// run stand: what stays here starts again with the next agent.
func (n *Node) Shutdown(ctx context.Context) (api.Shutdown, error) {
	report, err := n.empty(ctx, "because a user asked for it")
	if err != nil {
		return report, err
	}
	report.MovedStates = n.awaitMoved(ctx, report.Moved)
	n.endOnce.Do(func() { close(n.left) })
	return report, nil
}

// empty empties this node within its bound. It can be called again.
func (n *Node) empty(ctx context.Context, cause string) (api.Shutdown, error) {
	n.emptying.Lock()
	defer n.emptying.Unlock()
	bound := cmp.Or(n.config.ShutdownTimeout, leaveBound)
	// What is begun is finished, whoever still waits for it.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), bound)
	defer cancel()
	defer task.Start(ctx, n.extend)()
	report := api.Shutdown{Node: n.config.Name, Moved: []string{}, Stopped: []api.Stay{}, Stay: []api.Stay{}}
	n.journal.Record(events.Warning, "node-shutdown", "", "this node shuts down "+cause+": it hands its guests over to the peer and stops the others")
	if err := n.self.Change(func(r *cluster.Own) { r.Down = true }); err != nil {
		return report, err
	}
	defer n.emptied.over()
	for _, g := range n.guests.List() { // the host does not wait for a slow move
		g.Protect.Pacer.Change(func(p *checkpoint.Pace) { p.Rate = 0 })
	}
	refusal := n.askPeer(ctx)
	copyUntil := time.Now().Add(bound / 2)
	tried := map[string]bool{}
	for { // one may have been starting while the others were given away
		var todo []*guest.Guest
		for _, g := range n.guests.List() {
			// Nothing is started any more, but for what has begun.
			_ = g.Await(ctx, func(s *state.State) bool { return !s.Starting })
			if g.IsMine() && g.IsRunning() && !tried[g.ID] {
				todo, tried[g.ID] = append(todo, g), true
			}
		}
		if len(todo) == 0 {
			break
		}
		n.emptyAll(ctx, todo, refusal, copyUntil, &report)
	}
	n.guests.AwaitShelf(ctx)
	n.journal.Record(events.Info, "node-empty", "", fmt.Sprintf("guests handed over: %d; stopped: %d; still running: %d", len(report.Moved), len(report.Stopped), len(report.Stay)))
	return report, nil
}

// emptyAll moves guests away, or shuts them down, some at a time. Those that have to be
// copied first do not hold the others up.
func (n *Node) emptyAll(ctx context.Context, todo []*guest.Guest, refusal error, copyUntil time.Time, report *api.Shutdown) {
	n.emptied.more(len(todo))
	var mu sync.Mutex
	var parts sync.WaitGroup
	slots, copies := make(chan struct{}, leaveAtOne), make(chan struct{}, copyAtOnce)
	for _, g := range todo {
		parts.Go(func() {
			why := refusal
			// One that is paused would have to go on to be shut down for the peer.
			copied := isCopied(g)
			if why == nil && (!copied || service.Boots(g) && service.Paused(g)) {
				copies <- struct{}{}
				if err := n.copyAway(ctx, g, copyUntil); !copied {
					why = err
				}
				<-copies
			}
			slots <- struct{}{}
			defer func() { <-slots }()
			n.emptied.begin(g)
			defer n.emptied.end(g)
			moved, how, err := n.emptyOf(ctx, g, why)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case g.Now().Gone: // by its user's word
			case moved:
				report.Moved = append(report.Moved, g.Name())
			case err == nil:
				report.Stopped = append(report.Stopped, api.Stay{VM: g.Name(), Reason: how})
			default:
				report.Stay = append(report.Stay, api.Stay{VM: g.Name(), Reason: err.Error()})
			}
		})
	}
	parts.Wait()
}

// copyAway moves a guest of which the peer has no complete copy, if that can be done in time.
func (n *Node) copyAway(ctx context.Context, g *guest.Guest, until time.Time) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx, end := context.WithDeadlineCause(ctx, until, errNoTime)
	defer end()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	began := time.Now()
	return n.migration.Empty(ctx, g, func(m api.Migration) {
		n.emptied.tell(m)
		if err := tooSlow(m.RemainingSeconds, time.Until(until)); err != nil && time.Since(began) > copyJudged {
			cancel(err)
		}
	})
}

var errNoTime = errors.New("there was no time to copy it to the peer")

// tooSlow says whether a copy that needs so many seconds more, 0 if that is not known, is given up.
func tooSlow(seconds float64, left time.Duration) error {
	switch {
	case seconds <= left.Seconds():
		return nil
	case seconds < 1:
		return errNoTime
	}
	return fmt.Errorf("%w, which would take %v more", errNoTime, time.Duration(seconds)*time.Second)
}

// emptyOf hands one guest over, unless it is known why not, or shuts it down; how says why
// and which.
func (n *Node) emptyOf(ctx context.Context, g *guest.Guest, why error) (moved bool, how string, err error) {
	if why == nil && g.IsMine() {
		why = g.HandOver(ctx)
	}
	if why == nil {
		return true, "", nil
	}
	g.Op.Lock()
	defer g.Op.Unlock()
	m := g.Now().Machine
	if m == nil {
		return !g.IsMine(), "it has stopped", nil
	}
	g.Change(func(s *state.State) { s.Handing = true }) // it is not started again here
	bound := service.StopBound
	if deadline, ok := ctx.Deadline(); ok {
		bound = min(bound, powerdownBound(time.Until(deadline), cmp.Or(n.config.ShutdownTimeout, leaveBound)))
	}
	// Beyond the bound it is ended by force: the host goes down whatever it does.
	ended, err := m.Shutdown(context.WithoutCancel(ctx), bound)
	if err != nil {
		return false, "", fmt.Errorf("it could not be handed over (%w) and could not be stopped: %w", why, err)
	}
	how = fmt.Sprintf("%s; %s", ended, why)
	n.journal.Record(events.Warning, "guest-stopped-for-shutdown", g.Name(), fmt.Sprintf("%s was stopped because this node shuts down (%s). It was not handed over to the peer: %s", g.Name(), ended, why))
	return false, how, nil
}

// powerdownBound is how much of the time that is left a guest has to shut itself down, of a
// whole that may be as short as its user likes: the rest is for ending QEMU by force.
func powerdownBound(left, whole time.Duration) time.Duration {
	return max(left-min(stopMargin, whole/10), left/2, 0)
}

// extend keeps the service manager waiting while the node is emptied.
func (n *Node) extend(ctx context.Context) {
	ticker := time.NewTicker(extendBy / 4)
	defer ticker.Stop()
	for {
		n.config.Host.Extend(extendBy)
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// down says whether this node is being shut down: nothing is started here.
func (n *Node) down() bool { return n.self.Current().Down }

// hostStops empties the node if the host is shutting down, and says whether it
// is. A stop of the agent alone leaves the guests running.
func (n *Node) hostStops() bool {
	ctx, cancel := context.WithTimeout(context.Background(), tellLast)
	defer cancel()
	if !n.down() && !n.config.Host.Stopping(ctx) {
		return false
	}
	if _, err := n.empty(context.Background(), "together with its host"); err != nil {
		n.log.Error("this node shuts down, but some guests still run", "error", err)
	}
	return true
}

// stopService ends the agent for good: a service manager would start it again.
func (n *Node) stopService() {
	ctx, cancel := context.WithTimeout(context.Background(), tellLast)
	defer cancel()
	if _, err := n.config.Host.StopService(ctx); err != nil {
		n.log.Warn("cannot tell the service manager to leave the agent stopped", "error", err)
	}
}

// endCalls lets the answer to the call that ends the agent go out.
func endCalls(server *http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), tellLast)
	defer cancel()
	_ = server.Shutdown(ctx)
}

// lastWords lets notifications go out that targets take at once.
func (n *Node) lastWords() {
	bound := tellBound
	if n.down() {
		bound = tellLast
	}
	ctx, cancel := context.WithTimeout(context.Background(), bound)
	defer cancel()
	n.notifier.Settle(ctx)
}
