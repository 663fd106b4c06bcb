package storage

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
)

// Verifier compares replicas with their owners' disks.
type Verifier struct {
	service.Base
}

// NewVerifier returns a Verifier.
func NewVerifier(base service.Base) *Verifier {
	return &Verifier{Base: base}
}

// Verify compares a guest's replica with the owner's copy and repairs any differences.
func (s *Verifier) Verify(ctx context.Context, guestName string, progress func(api.ReplicaVerification)) (api.ReplicaVerification, error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return api.ReplicaVerification{}, err
	}
	return g.Primary.VerifyReplica(ctx, progress, false)
}

// Each replica is verified automatically once per verifyInterval. Due replicas are looked for every
// verifyPollInterval, and a failed attempt is repeated after verifyRetryInterval.
const (
	verifyInterval      = 7 * 24 * time.Hour
	verifyPollInterval  = time.Minute
	verifyRetryInterval = time.Hour
)

// Run periodically verifies the replicas of this node's guests, one at a time,
// until ctx is done.
func (s *Verifier) Run(ctx context.Context) {
	tried, unclean := map[string]time.Time{}, map[string]time.Time{}
	task.Every(ctx, verifyPollInterval, func() {
		now := time.Now()
		if g := s.dueForVerify(now, tried, unclean); g != nil {
			tried[g.ID] = now
			s.verifyInBackground(ctx, g)
		}
	})
}

func (s *Verifier) verifyInBackground(ctx context.Context, g *guest.Guest) {
	v, err := g.Primary.VerifyReplica(ctx, func(api.ReplicaVerification) {}, true)
	switch {
	case err != nil && ctx.Err() == nil:
		s.Log.Info("cannot verify a replica; vmctl tries again later", "vm", g.Name(), "error", err)
	case err == nil:
		s.Journal.Record(events.Info, "replica-verified", g.Name(), fmt.Sprintf("the replica of %s was verified: %s", g.Name(), v.State))
	}
}

// dueForVerify returns a guest of this node whose replica is in sync and due for verification, or
// nil.
func (s *Verifier) dueForVerify(now time.Time, tried, unclean map[string]time.Time) *guest.Guest {
	for _, g := range s.Guests.List() {
		st := g.State()
		eligible, last := st.IsOwner() && st.IsRunning() && st.ReplicationPhase() == state.Synced, st.Record().Created
		if v := g.Primary.LastVerification(); v != nil {
			last = v.Time.Time
		} else {
			last = last.Add(-verifyOffset(g.ID))
		}
		if eligible && now.Sub(tried[g.ID]) >= verifyRetryInterval && isVerifyDue(last, now) {
			return g
		}
		// The ledger asks for an early verification after an unclean shutdown. Wait one poll
		// interval first, so that the guest can recover.
		if !eligible || !g.Ledger().NeedsReplicaVerification() {
			delete(unclean, g.ID)
		} else if due, seen := unclean[g.ID]; !seen {
			unclean[g.ID] = now
		} else if now.After(due) {
			unclean[g.ID] = now.Add(verifyRetryInterval)
			return g
		}
	}
	return nil
}

// isVerifyDue reports whether a replica last verified at last is due. It is also due if last is
// more than a day in the future, which means that the clock was set back.
func isVerifyDue(last, now time.Time) bool {
	return now.Sub(last) >= verifyInterval || last.Sub(now) > 24*time.Hour
}

// verifyOffset returns a guest-specific fraction of verifyInterval, so that guests created together
// are not verified together.
func verifyOffset(id string) time.Duration {
	var sum uint32 = 2166136261
	for _, c := range []byte(id) {
		sum = (sum ^ uint32(c)) * 16777619
	}
	return time.Duration(float64(sum) / (1 << 32) * float64(verifyInterval))
}
