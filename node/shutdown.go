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

// Limits of a planned shutdown.
const (
	leaveBound = 2 * time.Minute        // for the whole drain
	leaveAtOne = 4                      // guests switched over or stopped at a time
	copyJudged = 3 * time.Second        // until a copy's time estimate is trusted
	extendBy   = 20 * time.Second       // stop timeout extension requested from systemd
	stopMargin = 5 * time.Second        // maximum time reserved for killing QEMU
	tellBound  = 300 * time.Millisecond // for notifications when only the agent stops
	tellLast   = 3 * time.Second        // for notifications and each final step of a node shutdown
)

// ServiceManager is the agent's interface to the init system.
type HostPower interface {
	// IsStopping reports whether the host is shutting down.
	Stopping(ctx context.Context) bool
	// ExtendTimeout asks the service manager to wait d longer for this process to exit.
	Extend(d time.Duration)
	// StopService asks the service manager to stop this process and not restart it. It returns
	// false if the process is not a managed service.
	StopService(ctx context.Context) (bool, error)
}

// Shutdown implements api.Hosts. It migrates running guests to the peer, stops those that cannot be
// migrated, and then stops the agent. The guests' desired state is unchanged, so guests left on
// this node start again with the next agent.
func (n *Node) Shutdown(ctx context.Context) (api.Shutdown, error) {
	report, err := n.empty(ctx, "because a user asked for it")
	if err != nil {
		return report, err
	}
	report.MovedStates = n.awaitMoved(ctx, report.Moved)
	n.endOnce.Do(func() { close(n.left) })
	return report, nil
}

// drainForShutdown migrates or stops all running guests within the shutdown timeout. It may be
// called more than once.
func (n *Node) empty(ctx context.Context, cause string) (api.Shutdown, error) {
	n.emptying.Lock()
	defer n.emptying.Unlock()
	bound := cmp.Or(n.config.ShutdownTimeout, leaveBound)
	// Finish the drain even if the caller stops waiting.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), bound)
	defer cancel()
	defer task.Start(ctx, n.extend)()
	report := api.Shutdown{Node: n.config.Name, Moved: []string{}, Stopped: []api.Stay{}, Stay: []api.Stay{}}
	n.journal.Record(events.Warning, "node-shutdown", "", "this node shuts down "+cause+": it hands its guests over to the peer and stops the others")
	if err := n.self.Change(func(r *cluster.Own) { r.Down = true }); err != nil {
		return report, err
	}
	defer n.emptied.over()
	for _, g := range n.guests.List() { // lift rate limits: the host will not wait
		g.Protect.Pacer.Change(func(p *checkpoint.Pace) { p.Rate = 0 })
	}
	refusal := n.askPeer(ctx)
	copyUntil := time.Now().Add(bound / 2)
	tried := map[string]bool{}
	for { // a guest may finish starting during the drain
		var todo []*guest.Guest
		for _, g := range n.guests.List() {
			// No new starts are admitted, but wait for a start in progress.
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

// drainGuests migrates or shuts down the guests, several at a time. Guests that must be copied
// first do not delay the others.
func (n *Node) emptyAll(ctx context.Context, todo []*guest.Guest, refusal error, copyUntil time.Time, report *api.Shutdown) {
	n.emptied.more(len(todo))
	var mu sync.Mutex
	var parts sync.WaitGroup
	slots, copies := make(chan struct{}, leaveAtOne), make(chan struct{}, copyAtOnce)
	for _, g := range todo {
		parts.Go(func() {
			why := refusal
			// Live-migrate a paused guest with disk-only protection: a switchover would have to
			// unpause the guest to shut it down.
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
			case g.Now().Gone: // removed by the user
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

// migrateBefore migrates a guest that has no complete copy on the peer. It gives up at the
// deadline, or as soon as the estimate shows that the deadline will be missed.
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

// checkCopyFits returns an error if a copy that needs the given number of seconds cannot finish in
// the time left. Zero seconds means that there is no estimate.
func tooSlow(seconds float64, left time.Duration) error {
	switch {
	case seconds <= left.Seconds():
		return nil
	case seconds < 1:
		return errNoTime
	}
	return fmt.Errorf("%w, which would take %v more", errNoTime, time.Duration(seconds)*time.Second)
}

// switchOverOrStop switches one guest over to the peer, unless switchoverErr already rules that
// out. If the guest cannot be switched over, it is shut down, and reason describes how it stopped
// and why.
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
	g.Change(func(s *state.State) { s.Handing = true }) // prevents a restart on this node
	bound := service.StopBound
	if deadline, ok := ctx.Deadline(); ok {
		bound = min(bound, powerdownBound(time.Until(deadline), cmp.Or(n.config.ShutdownTimeout, leaveBound)))
	}
	// QEMU is killed after the timeout, because the host goes down regardless.
	ended, err := m.Shutdown(context.WithoutCancel(ctx), bound)
	if err != nil {
		return false, "", fmt.Errorf("it could not be handed over (%w) and could not be stopped: %w", why, err)
	}
	how = fmt.Sprintf("%s; %s", ended, why)
	n.journal.Record(events.Warning, "guest-stopped-for-shutdown", g.Name(), fmt.Sprintf("%s was stopped because this node shuts down (%s). It was not handed over to the peer: %s", g.Name(), ended, why))
	return false, how, nil
}

// powerdownTimeout returns how much of the remaining time a guest gets to shut down cleanly. The
// rest is reserved for killing QEMU. The reserve scales with total, the configured shutdown
// timeout, which may be very short.
func powerdownBound(left, whole time.Duration) time.Duration {
	return max(left-min(stopMargin, whole/10), left/2, 0)
}

// extendStopTimeout keeps extending the service manager's stop timeout until ctx is done.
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

// isShuttingDown reports whether this node is shutting down, in which case no guest may start on
// it.
func (n *Node) down() bool { return n.self.Current().Down }

// drainIfHostStopping drains the node if the node or its host is shutting down, and reports whether
// that is the case. Stopping only the agent leaves the guests running.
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

// stopService stops the agent's service, which the service manager would otherwise restart.
func (n *Node) stopService() {
	ctx, cancel := context.WithTimeout(context.Background(), tellLast)
	defer cancel()
	if _, err := n.config.Host.StopService(ctx); err != nil {
		n.log.Warn("cannot tell the service manager to leave the agent stopped", "error", err)
	}
}

// finishRequests shuts the API server down gracefully, so that the shutdown request gets its
// response.
func endCalls(server *http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), tellLast)
	defer cancel()
	_ = server.Shutdown(ctx)
}

// flushNotifications waits briefly for pending notifications to be delivered.
func (n *Node) lastWords() {
	bound := tellBound
	if n.down() {
		bound = tellLast
	}
	ctx, cancel := context.WithTimeout(context.Background(), bound)
	defer cancel()
	n.notifier.Settle(ctx)
}
