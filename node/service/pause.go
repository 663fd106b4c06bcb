package service

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// setPaused pauses or unpauses a running guest. The peer is told first, because a failover shortly
// afterwards would resume from a checkpoint taken before the change.
func (c *GuestCommands) setPaused(ctx context.Context, g *guest.Guest, paused bool) (warnings []string, err error) {
	verb, act := "unpause", (*state.Machine).Unpause
	if paused {
		verb, act = "pause", (*state.Machine).Pause
	}
	record := g.State().Record()
	before, protected := record.Paused, record.Spec.Protection.Level != vm.ProtectNone
	err = c.onRunning(g, verb, func(m *state.Machine) error {
		if err := g.UpdateRecord(func(r *records.Guest) { r.Paused = &paused }); err != nil {
			return err
		}
		if protected && c.syncWithPeer(ctx, c.Members.PartnerOf(g.ID)) != nil {
			warnings = append(warnings, fmt.Sprintf("the peer does not know about the %s yet: if this host dies now, %s continues there as it was at its last checkpoint", verb, g.Name()))
		}
		if full := guest.OutOfSpaceDirsText(ctx, g, m); full != "" && !paused {
			warnings = append(warnings, fmt.Sprintf("there is still no free space in %s: free some, and %s resumes automatically", full, g.Name()))
		}
		if err := act(m, ctx); err != nil {
			return errors.Join(err, g.UpdateRecord(func(r *records.Guest) { r.Paused = before }))
		}
		return nil
	})
	return warnings, err
}

// keepPausedAfterMigration records that a guest that was paused for a migration must stay paused
// afterwards, because the user has paused it too.
func keepPausedAfterMigration(g *guest.Guest) error {
	if migration := g.State().Record().Migration; migration == nil || !migration.UnpauseAfter {
		return nil
	}
	return g.UpdateRecord(func(r *records.Guest) { move := *r.Migration; move.UnpauseAfter = false; r.Migration = &move })
}

// syncTimeout is how long a command waits for the peer to learn of a change.
const syncTimeout = 2 * time.Second

// syncWithPeer exchanges records with the named node now. It fails if that node is unreachable.
func (c *GuestCommands) syncWithPeer(ctx context.Context, node string) error {
	if !c.Core.IsReachable(node) {
		return errors.New("the peer is unreachable")
	}
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	return c.RecordSyncer.SyncWith(ctx, node)
}
