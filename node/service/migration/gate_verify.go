package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/node/state"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// verifyBeforeMove is the gate's step for a replica whose verification is due, because a move makes the replica the reference.
func (m *Migrator) verifyBeforeMove(ctx context.Context, g *guest.Guest, mv move, found *findings) error {
	isDue := g.Spec().Protection.Level != specs.ProtectNone && g.Ledger().NeedsReplicaVerification()
	isOffline := mv.checkCopy != nil && !g.IsRunning() // its copy includes the verification
	if !isDue || isOffline || m.maySkipVerification(g, mv) {
		return nil
	}

	text := fmt.Sprintf("%s moves once its replica is verified, which is due after a crash or a reboot", g.Name())
	if mv.isDryRun {
		found.warnings = append(found.warnings, text)
		return nil
	}
	if g.IsRunning() {
		m.Journal.Record(events.Info, "replica-verified", g.Name(), text)
	}

	ctx, cancel := m.preparationContext(ctx)
	defer cancel()

	err := awaitVerification(ctx, g)
	if err != nil {
		return api.Errorf(api.Conflict, "migrate %s: its replica must be verified first: %s", g.Name(), api.AsError(err).Message).
			WithHint("`vmctl vm show %s` shows the state of the replica.", g.Name())
	}
	return nil
}

// maySkipVerification reports whether a move proceeds with an unverified replica. After a crash a difference is unlikely, and the
// new owner's verification saves it on this node. But a guest that has seen an edit must not continue without it.
func (m *Migrator) maySkipVerification(g *guest.Guest, mv move) bool {
	cannotWait := mv.isForced || mv.isUrgent || mv.hasCrashed || m.uplinks.IsCutOff(g) || g.Space.PoolToLeave() != ""
	return cannotWait && !g.Ledger().MayHaveUnnoticedEdit()
}

// awaitVerification verifies the replica of a running guest. It first waits for a resync or a verification that is under way.
func awaitVerification(ctx context.Context, g *guest.Guest) error {
	progressedAt := time.Now()
	for g.Ledger().NeedsReplicaVerification() {
		now := g.State()
		phase := now.ReplicationPhase()
		obstacle := describeReplica(&now)
		switch {
		case !now.IsRunning():
			return errors.New("the guest does not run")
		case now.ActiveReplicaVerification() != nil, phase == state.Resync && now.ResyncFailure() == "":
			progressedAt = time.Now()
		case phase == state.Synced:
			_, obstacle = g.Primary.VerifyReplica(ctx, func(model.Verification) {}, false)
		}

		if obstacle == nil || !g.Ledger().NeedsReplicaVerification() {
			return nil
		}
		if time.Since(progressedAt) > reprotectTimeout {
			return obstacle
		}
		if !wait.Sleep(ctx, evacuatePollInterval) {
			return context.Cause(ctx)
		}
	}
	return nil
}

// describeReplica returns the replica's phase with its reason, such as a full disk.
func describeReplica(now *state.State) error {
	reason := cmp.Or(now.ResyncFailure(), now.ReplicationPhaseReason())
	if reason == "" {
		return fmt.Errorf("it is %s", now.ReplicationPhase())
	}
	return fmt.Errorf("it is %s (%s)", now.ReplicationPhase(), reason)
}
