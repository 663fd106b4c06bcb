package dr

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/protocol"
	"vmctl/vm/boottime"
)

const (
	// runningMemory is how long after it has seen a guest run a node starts it without asking. A failover thus needs no line.
	runningMemory = 10 * time.Minute
	// permitLifetime limits a permit to the start for which it was given.
	permitLifetime = 2 * time.Minute
	askInterval    = 3 * time.Second
)

// clearances holds why guests may start without asking the other site. A restarted agent knows none.
type clearances struct {
	boot boottime.Boot

	mu               sync.Mutex
	byGuest          map[string]clearance
	running, waiting []string // the replicated guests that this node has last advertised
}

type clearance struct {
	seenUntil, permitUntil, askedAt time.Duration // of the boot clock
	refusal                         error         // the result of asking
}

func (c *clearances) update(id string, change func(*clearance)) clearance {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byGuest == nil {
		c.byGuest = map[string]clearance{}
	}
	next := c.byGuest[id]
	change(&next)
	c.byGuest[id] = next
	return next
}

func (c *clearances) of(id string) clearance { return c.update(id, func(*clearance) {}) }

// permit lets a guest's next start pass.
func (c *clearances) permit(id string) {
	now := c.boot.Uptime()
	c.update(id, func(c *clearance) { c.permitUntil = now + permitLifetime })
}

func (c *clearances) pass(id string) {
	now := c.boot.Uptime()
	c.update(id, func(c *clearance) { *c = clearance{seenUntil: now + runningMemory} })
}

func (c *clearances) noteAdvertised(running, waiting []string) (hasChanged bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	hasChanged = !slices.Equal(running, c.running) || !slices.Equal(waiting, c.waiting)
	c.running, c.waiting = running, waiting
	return hasChanged
}

// gatedHere returns this node's guests that may have to ask before a cold start: those that run, and those that have got no answer.
func (s *Service) gatedHere() (running, waiting []string) {
	for _, g := range s.Guests.ListInvolved() {
		if !g.ShouldRun() {
			continue
		}
		switch st, _ := s.claims.standingOf(g.ID); { // without it, the other nodes ask
		case st.rpo() == 0 && !s.doubts.isAnswered(g.ID):
		case g.IsRunning():
			running = append(running, g.ID)
		case g.IsOwner() && (s.clearances.of(g.ID).refusal != nil || (s.doubts.isAnswered(g.ID) && g.Gate.WaitsForOtherSite())):
			waiting = append(waiting, g.ID)
		}
	}
	return running, waiting
}

func (s *Service) noteProtocol(site string, speaks protocol.Number) { s.protocols.Store(site, speaks) }

// Advertise tells the other nodes which guests they have seen running, and what the second sites speak.
func (s *Service) Advertise(info *cluster.NodeInfo) {
	info.RunningReplicated, info.WaitingReplicated = s.gatedHere()

	info.SiteProtocols = map[string]protocol.Number{}
	for name, speaks := range s.protocols.Range {
		st, _ := s.claims.withSite(standing{}, name.(string))
		if st.site != nil || st.source != nil {
			info.SiteProtocols[name.(string)] = speaks.(protocol.Number)
		}
	}
}

func (s *Service) observeRunning(all []standing) {
	running, waiting := s.gatedHere()
	for _, st := range slices.Concat(all, s.doubts.unclaimed()) {
		if st.guest == nil || (st.rpo() == 0 && !s.doubts.isAnswered(st.id)) {
			continue
		}
		isSeen := slices.Contains(running, st.id) || s.isRunningElsewhere(st.id)
		waitsAtOwner := !st.guest.IsOwner() && slices.Contains(s.Peers.Info(st.guest.OwnerName()).WaitingReplicated, st.id)
		s.clearances.update(st.id, func(c *clearance) {
			if !st.guest.ShouldRun() { // the other site may promote a stopped guest at once
				c.seenUntil, c.refusal = 0, nil
			} else if isSeen {
				c.seenUntil, c.refusal = s.Boot.Uptime()+runningMemory, nil
			} else if waitsAtOwner { // this node may have missed a short stop, and a failover must not end the waiting
				c.seenUntil = 0
			}
		})
	}

	hasChanged := s.clearances.noteAdvertised(running, waiting)
	if hasChanged {
		s.Peers.TriggerSync()
	}
}

func (s *Service) isRunningElsewhere(id string) bool {
	return slices.ContainsFunc(s.Peers.Reachable(), func(node string) bool { return slices.Contains(s.Peers.Info(node).RunningReplicated, id) })
}

// informPartner keeps a partner that may not know that the guest must ask from taking over, which it could with shared disks.
func (st standing) informPartner(ctx context.Context) error {
	if st.guest == nil || !st.guest.IsOwner() || st.guest.State().Partner() == "" {
		return nil
	}
	return st.guest.Replica.InformOrOutdatePartner(ctx)
}

// closeGate stores something that makes a guest ask. A partner that is off is outdated first, in case this node crashes after the write.
func (st standing) closeGate(ctx context.Context, store func() error) error {
	if err := st.informPartner(ctx); err != nil {
		return err
	}
	if err := store(); err != nil {
		return err
	}
	return st.informPartner(ctx)
}

// CheckHeld implements guest.StartGate.
func (s *Service) CheckHeld(id string) error {
	st, err := s.claims.standingOf(id)
	if err != nil || !st.claim.IsFenced() {
		return err
	}
	return api.Errorf(api.Unsafe, "start %s: it has gone to site %s, and would run twice", st.name(), st.claim.Site).
		WithHint("Bring it back with `vmctl dr move %s --from %s`. If that site is lost, see `vmctl dr promote --help`.", st.name(), st.claim.Site)
}

// Confirm implements guest.StartGate.
func (s *Service) Confirm(ctx context.Context, id string) error {
	if err := s.checkRecalled(ctx, id); err != nil {
		return err
	}
	st, err := s.claims.standingOf(id)
	if err != nil || st.claim.IsFenced() || !st.isGated() && !st.claim.IsUntold() {
		return s.CheckHeld(id)
	}
	c, now := s.clearances.of(id), s.Boot.Uptime()
	switch {
	case now < c.permitUntil || st.claim.IsUntold():
		s.clearances.pass(id)
		return nil
	case now < c.seenUntil || s.isRunningElsewhere(id):
		return nil
	case c.refusal != nil && now < c.askedAt+askInterval:
		return c.refusal
	}
	err = s.workerOf(id).askBeforeStart(ctx, st)
	if fenced := s.CheckHeld(id); fenced != nil || ctx.Err() != nil {
		return cmp.Or(fenced, ctx.Err())
	}
	if err != nil && !st.startsIfUnreachable() {
		refusal := api.Errorf(api.Unsafe, "start %s: site %s has not confirmed that it does not run there: %s. "+
			"If you know that it does not, use `vmctl vm start %[1]s --confirm-not-promoted`", st.name(), st.claim.Site, api.AsError(err).Message)
		defer signal(s.changed)
		return s.clearances.update(id, func(c *clearance) { c.refusal, c.askedAt = refusal, s.Boot.Uptime() }).refusal
	}
	if err != nil {
		text := fmt.Sprintf("%s starts although site %s has not confirmed that it does not run there: %s", st.name(), st.claim.Site, describe(err))
		s.Journal.Record(events.Warning, "dr-unconfirmed", st.name(), text)
	}
	s.clearances.pass(id)
	return nil
}

// askBeforeStart learns the other site's tenure. The accepting site cannot dial, so it asks on the session that replicates.
func (w *worker) askBeforeStart(ctx context.Context, st standing) error {
	if st.hasLostSource() { // a site of that name which this one dials is another one
		return api.Errorf(api.NotFound, "it is no longer accepted here; run `vmctl dr accept %s`", st.claim.Site)
	}
	if st.source == nil {
		_, err := w.ask(ctx, st)
		return err
	}
	var question string
	w.update(func(now *workerState) { now.question = cmp.Or(now.question, rand.Text()); question = now.question })
	defer w.update(func(now *workerState) { now.question = "" })
	began := time.Now()
	return w.until(ctx, func(_ standing, now workerState) (bool, error) {
		isConnected := now.session != nil && now.session.Err() == nil
		switch waited := time.Since(began); {
		case isConnected && now.session.Theirs().Answer == question:
			_, err := w.hear(st.claim.Site, now.session)
			return true, err
		case !isConnected && (waited > 2*maxRedialDelay || w.clearances.of(w.id).refusal != nil):
			return true, api.Errorf(api.Unreachable, "it is not connected")
		case waited > connectTimeout || now.question != question:
			return true, api.Errorf(api.Unreachable, "it does not answer")
		}
		return false, nil
	})
}

// ConfirmNotPromoted implements api.DisasterRecovery.
func (s *Service) ConfirmNotPromoted(ctx context.Context, guestName string) error {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return err
	}
	if err := s.overruleDoubt(ctx, g.ID); err != nil {
		return err
	}
	if st, err := s.claims.standingOf(g.ID); err == nil && st.isGated() {
		limited, cancel := context.WithTimeout(ctx, connectTimeout/2)
		defer cancel()
		_ = s.workerOf(g.ID).askBeforeStart(limited, st) // an answer outranks the user's belief
	}
	if err := s.CheckHeld(g.ID); err != nil {
		return err
	}
	s.clearances.permit(g.ID)
	return nil
}
