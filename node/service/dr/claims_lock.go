package dr

import (
	"fmt"
	"time"

	"vmctl/node/offsite"
)

// claimLock is held from reading a guest's claim to storing the next. Nothing else can store one. All guests share the mutex.
type claimLock struct {
	claims *claims
	id     string
}

// contact is what this agent remembers of the other site, to decide on a promotion.
type contact struct {
	reportedRunning time.Time // when the other site last said that it runs the guest
	heard           time.Time // when it last said anything
	promoted        uint64    // the generation that a command to this agent has claimed
}

func (c *claims) lock(id string) claimLock {
	c.mu.Lock()
	return claimLock{c, id}
}

func (l claimLock) unlock() { l.claims.mu.Unlock() }

// store has a key for each node and stage. A node that knows less thus cannot overwrite what another one knows, and the other site
// cannot make the keys multiply.
func (l claimLock) store(claim offsite.Claim) error {
	c := l.claims
	claim.Node = c.node
	claim.Revision++

	err := c.table.Set(fmt.Sprintf("%s/%s/%d", l.id, c.node, claim.Stage), &claim)
	c.saveSidecars(l.id)
	c.onStored(l.id)
	return err
}

// reportedRunning returns when the other site last said that it runs the guest, or zero if it has not said so to this agent.
func (l claimLock) reportedRunning() time.Time { return l.claims.contacts[l.id].reportedRunning }

func (l claimLock) noteRunning(at time.Time) {
	known := l.claims.contacts[l.id]
	if at.After(known.reportedRunning) {
		known.reportedRunning = at
		l.claims.contacts[l.id] = known
	}
}

func (l claimLock) noteHeard(at time.Time) {
	known := l.claims.contacts[l.id]
	if at.After(known.heard) {
		known.heard = at
		l.claims.contacts[l.id] = known
	}
}

func (l claimLock) notePromoted(generation uint64) {
	known := l.claims.contacts[l.id]
	known.promoted = generation
	l.claims.contacts[l.id] = known
}

// isFresh reports whether a tenure's first start need not ask. While a takeover was interrupted, the other site may have promoted the guest.
func (c *claims) isFresh(id string, tenure offsite.Tenure) bool {
	lock := c.lock(id)
	defer lock.unlock()
	known := c.contacts[id]
	return known.promoted == tenure.Generation || time.Since(known.heard) < promotionSilence
}

// amend stores a change of a tenure's claim, unless another generation has begun meanwhile.
func (c *claims) amend(id string, tenure offsite.Tenure, change func(*offsite.Claim)) error {
	lock := c.lock(id)
	defer lock.unlock()
	st, err := c.standingOf(id)
	if err == nil && !st.claim.Tenure.Is(tenure) {
		err = fmt.Errorf("generation %d has begun meanwhile", st.claim.Tenure.Generation)
	}
	if err != nil {
		return err
	}
	change(&st.claim)
	return lock.store(st.claim)
}

// advance stores a later stage of a claim, and its former spec.
func (c *claims) advance(id string, claim offsite.Claim, stage offsite.Stage) error {
	return c.amend(id, claim.Tenure, func(next *offsite.Claim) {
		*next = next.At(stage)
		next.Former = claim.Former
	})
}

// claimOwnDisks makes this site's guest, as it is, the one that may run.
func (c *claims) claimOwnDisks(st standing, after uint64) error {
	lock := c.lock(st.id)
	defer lock.unlock()
	now, err := c.standingOf(st.id)
	if err != nil {
		return err
	}
	generation := offsite.NextGeneration(max(after, now.claim.Tenure.Generation), st.self())
	return lock.store(st.claim.Next(offsite.Tenure{Generation: generation, Holder: st.self()}, true).At(offsite.Held))
}

func (c *claims) setOwesNotice(id string, owes bool) error {
	lock := c.lock(id)
	defer lock.unlock()
	st, err := c.standingOf(id)
	if err != nil || st.claim.OwesNotice == owes {
		return err
	}
	st.claim.OwesNotice = owes
	return lock.store(st.claim)
}
