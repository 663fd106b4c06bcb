package service

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/state"
)

// Verify implements api.Verifier.
func (c *Commands) Verify(ctx context.Context, name string, tell func(api.Verification)) (api.Verification, error) {
	g, err := c.ownGuest(name)
	if err != nil {
		return api.Verification{}, err
	}
	return g.Protect.Verify(ctx, tell, false)
}

// verifyEvery is how often each replica is verified by itself; verifyLook how
// often it is looked for one that is due.
const (
	verifyEvery = 7 * 24 * time.Hour
	verifyLook  = time.Minute
	verifyRetry = time.Hour
)

// KeepVerified verifies the replicas of this node's guests in turn, one at a time.
func (c *Commands) KeepVerified(ctx context.Context) {
	ticker := time.NewTicker(verifyLook)
	defer ticker.Stop()
	tried, unclean := map[string]time.Time{}, map[string]time.Time{}
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-ticker.C:
			if g := c.dueForVerify(now, tried, unclean); g != nil {
				tried[g.ID] = now
				c.verifyByItself(ctx, g)
			}
		}
	}
}

func (c *Commands) verifyByItself(ctx context.Context, g *guest.Guest) {
	v, err := g.Protect.Verify(ctx, func(api.Verification) {}, true)
	switch {
	case err != nil && ctx.Err() == nil:
		c.Log.Info("cannot verify a replica; vmctl tries again later", "vm", g.Name(), "error", err)
	case err == nil:
		c.Journal.Record(events.Info, "replica-verified", g.Name(), fmt.Sprintf("the replica of %s was verified: %s", g.Name(), v.State))
	}
}

// dueForVerify is one of this node's guests with a complete replica that is due.
func (c *Commands) dueForVerify(now time.Time, tried, unclean map[string]time.Time) *guest.Guest {
	for _, g := range c.Guests.List() {
		s := g.Now()
		counts, last := s.Mine() && s.Running() && s.Phase == state.Synced, s.Record.Created
		if v := g.Protect.LastVerified(); v != nil {
			last = v.Time.Time
		} else {
			last = last.Add(-spread(g.ID))
		}
		if counts && now.Sub(tried[g.ID]) >= verifyRetry && verifyIsDue(last, now) {
			return g
		}
		// After an unclean end the guest gets one round to recover from it first.
		if !counts || !g.Ledger().NeedsVerification() {
			delete(unclean, g.ID)
		} else if due, seen := unclean[g.ID]; !seen {
			unclean[g.ID] = now
		} else if now.After(due) {
			unclean[g.ID] = now.Add(verifyRetry)
			return g
		}
	}
	return nil
}

// verifyIsDue also when the last one lies in the future: the clock went back.
func verifyIsDue(last, now time.Time) bool {
	return now.Sub(last) >= verifyEvery || last.Sub(now) > 24*time.Hour
}

// spread is a part of a week that depends on the guest, so that those made
// together are not verified together.
func spread(id string) time.Duration {
	var sum uint32 = 2166136261
	for _, c := range []byte(id) {
		sum = (sum ^ uint32(c)) * 16777619
	}
	return time.Duration(float64(sum) / (1 << 32) * float64(verifyEvery))
}
