package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/remote"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const (
	connectTimeout = 15 * time.Second
	// maxRedialDelay is well below promotionSilence, so that a site that is alive is heard.
	maxRedialDelay = 4 * time.Second
	// maxGuests limits the guests of one source.
	maxGuests = 64
	// maxClaimed also counts the guests whose replication has ended, because their claims stay.
	maxClaimed = 8 * maxGuests
	// maxReceived limits the guests of all sources, whose records the nodes exchange in one message.
	maxReceived = 1024
)

// dial opens a session with the first host of a site that answers, and exchanges the first statuses.
func (s *Service) dial(ctx context.Context, name string, site records.DRSite, purpose api.DRPurpose, id string, mine offsite.Status,
) (_ *offsite.Session, failure error) {
	for _, host := range site.Hosts {
		client := remote.Site{
			Name: name, Token: site.Token, Hosts: []remote.Host{{URL: host.URL, Pin: host.Pin}},
			Remedy: fmt.Sprintf("vmctl dr site add %s %s --replace", name, host.URL), TokenCommand: "vmctl dr accept NAME --new-token",
			Links: s.Peers.LinkShares(), Dial: s.Dial,
		}.Client()
		limited, cancel := context.WithTimeout(ctx, connectTimeout)
		conn, err := api.DRClient{Client: client}.OpenSession(limited, purpose, id)
		cancel()
		if client.Close(); err == nil {
			session := offsite.NewSession(ctx, conn)
			if err = session.SendStatus(mine); err == nil {
				_, err = session.AwaitGreeting()
			}
			if err == nil {
				return session, nil
			}
			session.Close()
			err = fromSite(name, err)
		}
		if failure == nil || api.AsError(failure).Code == api.Unreachable { // a refusal says more
			failure = err
		}
	}
	return nil, failure
}

// fromSite says in an error that it comes from the other site, whose text is not trusted.
func fromSite(name string, err error) error {
	failure, isReported := errors.AsType[offsite.Refusal](err)
	switch {
	case errors.Is(err, offsite.ErrDisconnected):
		return api.Errorf(api.Unreachable, "site %s: %v", name, err)
	case !isReported:
		return err
	}
	return api.Errorf(api.ParseCode(string(failure.Reason.Code)), "site %s: %s", name, plain(failure.Reason.Message)).
		WithHint("%s", plain(failure.Reason.Hint))
}

func plain(text string) string {
	const limit = 600
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(text[:min(len(text), limit)], ""))
}

// ask exchanges one status with the other site, and learns from its answer.
func (w *worker) ask(ctx context.Context, st standing) (standing, error) {
	if st.site == nil {
		return st, errNoSite(st.claim.Site)
	}
	session, err := w.service.dial(ctx, st.claim.Site, *st.site, api.DRAsk, w.id, w.status(st, w.state()))
	if err != nil {
		return st, err
	}
	defer session.Close()
	return w.hear(st.claim.Site, session)
}

// keepConnected dials for as long as the guest is replicated.
func (w *worker) keepConnected(ctx context.Context) {
	for delay := time.Duration(0); wait.Sleep(ctx, delay); delay = min(2*delay+tick/4, maxRedialDelay) {
		st, err := w.claims.standingOf(w.id)
		if err == nil && st.owesNotice() {
			_ = w.giveNotice(ctx, st) // the next round tries again
		}
		if err != nil || st.site == nil || !st.isReplicating() {
			continue
		}
		w.readInbox(ctx, st)
		began := time.Now()
		session, err := w.service.dial(ctx, st.claim.Site, *st.site, api.DRReplicate, w.id, w.status(st, w.state()))
		if err == nil {
			if err = w.converse(ctx, st.claim.Site, session); errors.Is(err, offsite.ErrDisconnected) {
				err = nil // a cut is no problem unless the next attempt fails
			}
			if time.Since(began) > maxRedialDelay {
				delay = 0
			}
		}
		w.report(ctx, ofLine, err)
	}
}

// ServeSession implements api.DisasterRecovery.
func (s *Service) ServeSession(ctx context.Context, source string, purpose api.DRPurpose, id string, conn io.ReadWriteCloser) {
	session := offsite.NewSession(ctx, conn)
	defer session.Close()
	if _, err := session.AwaitGreeting(); err != nil {
		return
	}
	if err := s.serveSession(ctx, source, purpose, id, session); err != nil && session.Err() == nil {
		session.Refuse(err)
	}
}

func (s *Service) serveSession(ctx context.Context, source string, purpose api.DRPurpose, id string, session *offsite.Session) error {
	if parsed, err := uuid.Parse(id); (err != nil || parsed.String() != id) && (id != "" || purpose != api.DRRead) {
		return api.Errorf(api.Usage, "%.70q is not the UUID of a guest", id)
	}
	if purpose == api.DRRead {
		return s.serveReads(ctx, source, id, session)
	}
	st, err := s.admit(source, id)
	if err != nil {
		return err
	}
	w, theirs := s.workerOf(id), session.Theirs()
	if theirs.RPO == 0 && theirs.Tenure.Generation > 0 { // a session that has not noticed its cut would repeat the former RPO
		w.endSession()
	}
	if st, err = w.hear(source, session); err != nil {
		return err
	}
	if st.claim.IsUntold() && (theirs.Tenure.Generation > 0 || purpose == api.DRReplicate) { // a site without a claim has nothing to promote
		announce := func() error {
			return w.claims.amend(w.id, st.claim.Tenure, func(c *offsite.Claim) { c.IsAnnounced = true })
		}
		if err := st.closeGate(s.lifetime, announce); err != nil {
			return err
		}
	}
	if purpose != api.DRReplicate || !st.claim.IsOwn && st.claim.Tenure.Holder != theirs.Site {
		_ = session.SendStatus(w.status(st, w.state()))
		_, _ = session.AwaitGreeting() // returns when the other site has read it, and hangs up
		return nil
	}
	w.endSession()
	w.readInbox(ctx, st)
	if err := w.converse(ctx, source, session); err != nil && !errors.Is(err, offsite.ErrDisconnected) {
		w.Log.Info("a session with another site has ended", "site", source, "guest", id, "reason", err)
	}
	return nil
}

// admit fails unless this node may speak to a source about a guest.
func (s *Service) admit(source, id string) (standing, error) {
	if err := s.recallClaim(id, ""); err != nil {
		return standing{}, err
	}
	st, err := s.claims.standingOf(id)
	if err != nil {
		return st, err
	}
	isNew := st.claim.Tenure.Generation == 0
	if isNew && st.guest != nil || st.claim.Site != source && (st.site != nil || st.source != nil) {
		return st, api.Errorf(api.Conflict, "it has another guest with the UUID %s", id)
	}
	if st, err = s.claims.withSite(st, source); err != nil || st.source == nil {
		return st, cmp.Or(err, errNoSite(source))
	}
	if node := s.claims.responsibleNode(st); node != s.Node {
		return st, api.Errorf(api.Unreachable, "node %s answers for this guest, and not node %s", node, s.Node)
	}
	if !s.Peers.IsTrusted() {
		return st, api.Errorf(api.Unreachable, "node %s does not know yet whether its state is current", s.Node)
	}
	if isNew {
		all, err := s.claims.standings()
		return st, cmp.Or(err, checkRoomForGuest(all, source))
	}
	return st, nil
}

func checkRoomForGuest(all []standing, source string) error {
	var claimed, listed, received int
	for _, st := range all {
		if st.claim.Site == source {
			claimed++
		}
		if st.progress != nil {
			if received++; st.claim.Site == source {
				listed++
			}
		}
	}
	switch {
	case listed >= maxGuests || received >= maxReceived:
		return api.Errorf(api.Conflict, "it accepts at most %d guests from one site, and %d from all", maxGuests, maxReceived)
	case claimed >= maxClaimed:
		return api.Errorf(api.Conflict, "it remembers %d guests of this site, which is the limit", claimed).WithHint("Accept this site there under another name.")
	}
	return nil
}

// endSession ends the session that replicates, which may not have noticed a cut yet, and waits until it has stored what it has.
func (w *worker) endSession() {
	if now := w.state(); now.session != nil {
		now.session.Close()
		<-now.sessionEnded
	}
}

// hear learns from the other site's last status.
func (w *worker) hear(site string, session *offsite.Session) (standing, error) {
	lock := w.claims.lock(w.id)
	defer lock.unlock()
	theirs := session.Theirs()
	if w.state().theirs != theirs {
		w.update(func(now *workerState) { now.theirs = theirs })
	}
	w.service.noteProtocol(site, session.Protocol())
	if theirs.IsRunning {
		lock.noteRunning(session.LastHeard())
	}
	st, err := w.claims.standingOf(w.id)
	formerSite := st.claim.Site
	if err == nil {
		st, err = w.claims.withSite(st, site)
	}
	if err != nil {
		return st, err
	}
	isRestored := st.site != nil && st.guest != nil && !st.claim.WasHeld // a guest that a restore has brought back is this site's too
	st.claim.WasHeld = st.claim.WasHeld || isRestored
	next, isNew, err := st.claim.Learn(theirs.Tenure, st.self())
	if err != nil || next.Tenure.Generation == 0 {
		return st, err
	}
	if isNew || isRestored || formerSite != site {
		if err := lock.store(next); err != nil {
			return st, err
		}
	}
	lock.noteHeard(session.LastHeard())
	if isNew && st.claim.IsHeld() {
		text := fmt.Sprintf("%s has been promoted at another site (generation %d), and must not run here", st.name(), next.Tenure.Generation)
		w.Journal.Record(events.Alarm, "dr-superseded", st.name(), text)
	}
	if st.guest != nil && theirs.Obstacle == "" {
		lack := session.CheckBuildsHardware(st.guest.Spec())
		if lack != nil {
			theirs.Obstacle = lack.Error()
		}
	}
	if err := w.noteStatus(st, next, theirs); err != nil {
		return st, err
	}
	return w.claims.standingOf(w.id)
}

// noteStatus stores what the other site's status adds to the guest's progress.
func (w *worker) noteStatus(st standing, claim offsite.Claim, theirs offsite.Status) error {
	hasEnded := st.source != nil && theirs.RPO == 0 || st.source == nil && st.enabled == nil
	if !theirs.Tenure.Is(claim.Tenure) || hasEnded && st.progress == nil {
		return nil
	}
	if st.source != nil && theirs.RPO == 0 && st.rpo() != 0 {
		w.Journal.Record(events.Warning, "dr-disabled", "", fmt.Sprintf("site %s has ended the replication of %s; its points stay", claim.Site, st.name()))
	}
	return w.claims.updateProgress(w.id, func(p *progress) {
		if !claim.IsOwn && specs.CheckGuestName(theirs.Name) == nil && (st.source != nil || p.Name == "") {
			p.Name = theirs.Name
		}
		if p.RPO = st.rpo(); st.source != nil {
			if p.RPO = max(theirs.RPO, api.MinRPO); theirs.RPO == 0 {
				p.RPO = 0
			}
			p.StartsIfUnreachable = theirs.StartsIfUnreachable
			p.Rate = theirs.Rate
		}
		if claim.IsOwn {
			p.Obstacle = plain(theirs.Obstacle)
		} else {
			p.TheirSize, p.NICNeeds = theirs.Size, theirs.NICNeeds
		}
		if p.IsRemoved = theirs.IsRemoved; theirs.Stage == offsite.Held {
			p.Arrived = claim.Tenure.Generation
		}
	})
}

// status returns what this site says about the guest.
func (w *worker) status(st standing, now workerState) offsite.Status {
	mine := offsite.Status{
		Site: st.self(), Tenure: st.claim.Tenure, Stage: st.claim.Stage, Name: st.name(), Newest: now.newest, Incomplete: now.incomplete,
		Problem: cmp.Or(now.problems[ofStage], now.problems[ofSending]), Request: now.request, Declined: now.declined, Reason: now.reason,
		IsRemoved: st.claim.IsOwn && st.isRemoved(), IsLeaving: st.isLeaving(),
		Warning: now.handoverWarning, Activity: now.activity, Verified: now.verifiedMove, Question: now.question,
	}
	switch {
	case st.guest != nil && !st.claim.IsFenced():
		isMoving := st.guest.State().Record().Operations.Has(func(op operation.Record) bool { return op.Kind == operation.MoveSite && op.Starts })
		mine.IsRunning = isMoving || st.guest.ShouldRun() || st.guest.IsRunning()
	case st.claim.IsOwn && st.claim.Stage < offsite.Held:
		mine.IsRunning = now.problems[ofStage] == ""
	}
	if st.claim.IsOwn && st.guest != nil {
		mine.NICNeeds = w.Peers.Offer().NeedsOf(st.guest.Spec())
	}
	if st.enabled != nil {
		mine.RPO, mine.Rate, mine.StartsIfUnreachable = st.enabled.RPO, st.enabled.Rate, st.enabled.StartsIfUnreachable
	}
	if st.claim.IsOwn {
		mine.Size = st.claim.Size
		mine.ArrivalWarnings = strings.Join(w.state().warnings, "\n") // now may be older than the claim
	} else if st.progress != nil {
		mine.Obstacle = st.progress.Obstacle
	}
	if !st.claim.IsHeld() {
		mine = w.withEncryption(mine, st)
	}
	return mine
}

// converse keeps the other site informed, and answers it, until the session ends or this node is no longer responsible.
func (w *worker) converse(ctx context.Context, site string, session *offsite.Session) error {
	st, err := w.hear(site, session)
	if err != nil || st.claim.IsUntold() {
		session.Close()
		return fromSite(site, err)
	}
	ended := make(chan struct{})
	var replaced *offsite.Session
	w.update(func(now *workerState) {
		replaced, now.session, now.sessionEnded, now.problems[ofLine] = now.session, session, ended, ""
	})
	if replaced != nil {
		replaced.Close()
	}
	var serving sync.WaitGroup
	defer func() {
		session.Close()
		serving.Wait()
		w.update(func(now *workerState) {
			if now.session == session {
				now.session = nil
			}
		})
		close(ended)
	}()
	sent, sentAt := w.status(st, w.state()), time.Now()
	if err := session.SendStatus(sent); err != nil {
		return err
	}
	session.Listen(func(offsite.Status) { w.wake() })
	serving.Go(func() {
		storing := w.lifetime // a request's context ends with its connection, but what has arrived must still be stored
		spare := func(ref repository.BlockRef) ([]byte, error) { return w.ownSpare(ctx, site, ref) }
		_ = session.Serve(storing, offsite.Handler{Spare: spare, Offer: func(offer offsite.Offer, receive func(offsite.Inbox) (offsite.Point, error)) error {
			return w.receive(storing, offer, receive)
		}})
		w.wake()
	})
	dialed := st.site
	return w.until(ctx, func(_ standing, now workerState) (bool, error) {
		st, err := w.hear(site, session)
		if err = cmp.Or(session.Err(), err); err != nil || st.claim.IsUntold() { // only a site that is alive dials again, and is told
			return true, err
		}
		mine := w.status(st, now)
		if w.Peers.IsTrusted() {
			mine.Answer = now.theirs.Question // which was heard before st was read
		}
		session.SetRate(cmp.Or(mine.Rate, max(session.Theirs().Rate, 0)))
		if mine != sent || time.Since(sentAt) > offsite.Heartbeat-tick {
			sent, sentAt, err = mine, time.Now(), session.SendStatus(mine)
		}
		hasNewSettings := dialed != nil && (st.site == nil || st.site.Token != dialed.Token || !slices.Equal(st.site.Hosts, dialed.Hosts))
		return hasNewSettings || !st.isReplicating() || w.claims.responsibleNode(st) != w.Node, err
	})
}
