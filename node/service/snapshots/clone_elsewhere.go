package snapshots

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/state"
)

// A clone for another node is made here, where the data is, and is then migrated. The change of owner is its commit point. The
// stored operation travels with the guest, so the destination starts it even if this node is lost.

func (c *Cloner) checkDestination(options api.CloneOptions) error {
	if options.Node == "" || options.Node == c.Node {
		return nil
	}
	if !c.Peers.IsMember(options.Node) {
		return api.Errorf(api.NotFound, "create %s: this cluster has no node %.70q", options.Name, options.Node)
	}
	if err := c.Peers.CheckAcceptsGuests(options.Node); err != nil {
		return api.Errorf(api.Conflict, "create %s: %v", options.Name, err)
	}
	return nil
}

// deliver takes a new clone to its destination, and waits until that node has done its part.
func (c *Cloner) deliver(ctx context.Context, uuid string, op storedCreation, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	g, err := c.OwnedGuest(uuid)
	if err != nil {
		return err
	}
	work.Phase, work.DoneBytes, work.TotalBytes = api.SnapshotMigrating, 0, 0
	warnings, err := c.migrate(ctx, g, op, func(m api.Migration) { work.Progress = m.Progress; progress(*work) })
	if err != nil {
		return c.undoDelivery(context.WithoutCancel(ctx), g, op, err)
	}
	work.Warnings = append(slices.DeleteFunc(work.Warnings, isAboutPlacement), warnings...)
	limited, cancel := context.WithTimeout(ctx, 2*guest.StartTimeout)
	defer cancel()
	isBack := false // then only this command can end the operation
	if err := g.Await(limited, func(now *state.State) bool {
		isBack = now.IsOwner() && now.Epoch() > 1 && now.PendingFailover() == nil
		return isBack || !now.Record().Operations.Has(op.Is)
	}); err != nil {
		return api.Errorf(api.Unreachable, "%s is on node %s, which has not confirmed the end of the cloning", op.Params.Name, op.Params.Destination).
			WithHint("See `vmctl job ls`.")
	}
	if isBack {
		return c.undoDelivery(context.WithoutCancel(ctx), g, op, api.Errorf(api.Unreachable, "that node has failed"))
	}
	if !op.Params.Starts || op.Params.Resume != nil {
		return nil
	}
	owner := peerapi.Client(c.Peers, op.Params.Destination)
	defer owner.Close()
	v, err := owner.VM(ctx, uuid)
	owner.Force = op.Params.Force
	if err == nil && !v.Run { // this tells why the start has failed
		_, err = owner.Act(ctx, uuid, api.Start, 0)
	}
	if err != nil {
		return NotStartedError(op.Params.Name, err)
	}
	return nil
}

func (c *Cloner) migrate(ctx context.Context, g *guest.Guest, op storedCreation, progress func(api.Migration)) (warnings []string, _ error) {
	m, err := c.migrator.Migrate(ctx, g.ID, api.MigrationOptions{To: op.Params.Destination, Force: op.Params.Force}, progress)
	return m.Warnings, err
}

// undoDelivery removes a clone whose migration has failed, if it may. It returns the command's error.
func (c *Cloner) undoDelivery(ctx context.Context, g *guest.Guest, op storedCreation, cause error) error {
	refusal := api.AsError(cause)
	switch {
	case !g.IsOwner() || g.IsRemoved():
		return cause
	case c.isUnused(g, op) && c.remover.Remove(ctx, g.ID, true) == nil:
		return api.Errorf(refusal.Code, "create %s on node %s: %s", op.Params.Name, op.Params.Destination, refusal.Message).WithHint("The clone has been removed.")
	}
	made := "cloned"
	if c.startIfTakenBack(ctx, g, op) || g.ShouldRun() {
		made = "cloned and started"
	}
	return api.Errorf(refusal.Code, "%s was %s on node %s, but cannot move to node %s: %s", op.Params.Name, made, c.Node, op.Params.Destination, refusal.Message).
		WithHint("`vmctl migrate %s --to %s` tries again, and `vmctl vm rm %[1]s` removes the clone.", op.Params.Name, op.Params.Destination)
}

// startIfTakenBack starts a clone whose destination has failed after the commit point, as a failover would a moment later. It
// reports whether it has done so.
func (c *Cloner) startIfTakenBack(ctx context.Context, g *guest.Guest, op storedCreation) bool {
	if !op.Params.Starts || op.Params.Resume != nil || !g.IsOwner() || g.State().Epoch() == 1 || g.ShouldRun() {
		return false
	}
	_, err := c.power.Act(ctx, g.ID, api.Start, api.LifecycleOptions{Force: op.Params.Force})
	if err != nil {
		g.Log.Warn("cannot start the clone that its destination has lost", "error", err)
	}
	return err == nil
}

// isUnused reports whether a clone has nothing but what was copied. Its operation has kept all other commands away, but
// only on this node: another owner may have ended the operation without this node's knowledge.
func (c *Cloner) isUnused(g *guest.Guest, op storedCreation) bool {
	now := g.State()
	return op.Node == c.Node && now.Epoch() == 1 && !now.ShouldRun() && !now.IsRunning() && (op.Params.Resume == nil || now.LocalState().Epoch == 0)
}

// recoverDelivery starts a clone on its destination, and removes one that has not got there. One that has run is migrated instead.
func (c *Cloner) recoverDelivery(ctx context.Context, g *guest.Guest, op storedCreation) (isCompleted bool, err error) {
	switch {
	case op.Params.Destination == c.Node:
		if op.Params.Starts && op.Params.Resume == nil && !g.ShouldRun() {
			_, err = c.power.Act(ctx, g.ID, api.Start, api.LifecycleOptions{Force: op.Params.Force})
		}
	case c.isUnused(g, op):
		return false, c.remover.Remove(ctx, g.ID, true)
	default:
		if _, err = c.migrate(ctx, g, op, func(api.Migration) {}); err != nil {
			c.startIfTakenBack(ctx, g, op)
			err = fmt.Errorf("it stays on node %s instead of node %s: %w", c.Node, op.Params.Destination, err)
		}
	}
	return true, gaveUp(err)
}

// isAboutPlacement recognizes the warnings that a migration makes obsolete.
func isAboutPlacement(warning string) bool {
	return strings.Contains(warning, "anti-affinity") || strings.Contains(warning, "host label")
}
