package storage

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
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

	machine := g.State().Machine()
	result, err := g.Primary.VerifyReplica(ctx, progress, false)
	if err == nil || !g.HasConfiguredProtection() {
		return result, err
	}
	return result, cmp.Or(whyInterrupted(ctx, g, machine), err)
}

// exitNoticeTime is how much sooner than the agent a verification may notice that QEMU has exited.
const exitNoticeTime = time.Second

// whyInterrupted explains a failed verification that began under machine, which may be nil. It returns nil if that QEMU still runs.
func whyInterrupted(ctx context.Context, g *guest.Guest, machine *state.Machine) error {
	hasExited := func(now *state.State) bool { return machine == nil || now.Machine() != machine }
	ctx, cancel := context.WithTimeout(ctx, exitNoticeTime)
	defer cancel()
	if g.Await(ctx, hasExited) != nil {
		return nil
	}

	name := g.Name()
	isRebooting := g.OwnedOperations().Has(operation.OfKind(operation.Reboot))
	switch {
	case !g.IsOwner():
		return api.Errorf(api.Conflict, "verify the replica of %s: the guest has moved to node %s", name, g.OwnerName()).
			WithHint("Try again after `vmctl vm wait %s --state synced`.", name)
	case g.ShouldRun() || isRebooting:
		return api.Errorf(api.Conflict, "verify the replica of %s: the guest is starting or rebooting", name).
			WithHint("Try again after `vmctl vm wait %s --state synced`.", name)
	}
	return api.Errorf(api.Conflict, "verify the replica of %s: the guest is stopped", name).WithHint("Start it with `vmctl vm start %s`.", name)
}

// Each replica is verified automatically once per verifyInterval. Due replicas are looked for every
// verifyPollInterval, and a failed attempt is repeated after verifyRetryInterval.
const (
	verifyInterval      = 7 * 24 * time.Hour
	verifyPollInterval  = time.Minute
	verifyRetryInterval = time.Hour
)

// After a crash a replica may have been changed unnoticed, and yet counts as protection. Such replicas are looked for every
// crashPollInterval. Only a guest that has just been started gets bootGracePeriod to itself.
const (
	crashPollInterval = 5 * time.Second
	bootGracePeriod   = time.Minute
)

// Run verifies the replicas of this node's guests, one at a time, until ctx is done.
func (s *Verifier) Run(ctx context.Context) {
	tried, checks := map[string]time.Time{}, map[string]*crashCheck{}
	lastPoll := time.Now()
	task.Every(ctx, crashPollInterval, func() {
		now := time.Now()
		g := s.dueAfterCrash(now, checks)
		if g == nil && now.Sub(lastPoll) >= verifyPollInterval {
			lastPoll = now
			g = s.dueForVerify(now, tried)
		}

		if g != nil {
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

func isInSync(st state.State) bool {
	return st.IsOwner() && st.IsRunning() && st.ReplicationPhase() == state.Synced
}

// crashCheck schedules the verifications that follow crashes, for as long as one QEMU runs a guest.
type crashCheck struct {
	machine   *state.Machine
	firstSeen time.Time
	retryAt   time.Time
}

// isDue reports whether a verification should begin. isWanted says that the replica is in sync, and unverified since a crash.
func (c *crashCheck) isDue(now time.Time, isWanted bool) bool {
	if !isWanted {
		c.retryAt = time.Time{}
		return false
	}
	return now.Sub(c.firstSeen) >= bootGracePeriod && !now.Before(c.retryAt)
}

// dueAfterCrash returns a guest of this node whose replica should be verified now because of a crash, or nil.
func (s *Verifier) dueAfterCrash(now time.Time, checks map[string]*crashCheck) (due *guest.Guest) {
	for _, g := range s.Guests.List() {
		st := g.State()
		if !st.IsRunning() {
			delete(checks, g.ID)
			continue
		}

		check := checks[g.ID]
		if check == nil || check.machine != st.Machine() {
			check = &crashCheck{machine: st.Machine(), firstSeen: now}
			checks[g.ID] = check
		}

		isDue := check.isDue(now, isInSync(st) && g.Ledger().NeedsReplicaVerification())
		if isDue && due == nil {
			due = g
			check.retryAt = now.Add(verifyRetryInterval)
		}
	}
	return due
}

// dueForVerify returns a guest of this node whose replica is in sync and due for its periodic verification, or nil.
func (s *Verifier) dueForVerify(now time.Time, tried map[string]time.Time) *guest.Guest {
	for _, g := range s.Guests.List() {
		st := g.State()
		if !isInSync(st) || now.Sub(tried[g.ID]) < verifyRetryInterval {
			continue
		}

		last := st.Record().Created.Add(-verifyOffset(g.ID))
		if v := g.Primary.LastVerification(); v != nil {
			last = v.Time.Time
		}
		if isVerifyDue(last, now) {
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
