package migration

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/vm/wait"
)

// A drained node does not move its replicas. It advertises that it gives them up, and each guest's owner moves its own. That
// continues if the command or either agent is interrupted.

const (
	replicaPollInterval = 300 * time.Millisecond
	// replicaStallTimeout ends the wait when no replica has made progress for that long.
	replicaStallTimeout = 2 * time.Minute
)

// hasThirdNode reports whether a guest or a replica has more than one other node to go to.
func (d *Drainer) hasThirdNode() bool { return len(d.Peers.Names()) > 1 }

// awaitReplicas waits until the replicas on this node have left it, or cannot. It gives up on a copy that would outlast the
// deadline of ctx.
func (d *Drainer) awaitReplicas(ctx context.Context) (report api.DrainedReplicas) {
	pending := d.topology.DependentGuests()
	d.drain.reset() // or the guests that have just left would count twice
	d.drain.addGuests(len(pending))
	began, changedAt, seen := time.Now(), time.Now(), map[string]string{}
	for ; ; wait.Sleep(ctx, replicaPollInterval) {
		pending = slices.DeleteFunc(pending, func(g *guest.Guest) bool {
			var whyStays string
			switch {
			case g.IsRemoved() || !g.HasConfiguredProtection():
			case d.topology.HasReplicaElsewhere(g):
				report.Moved, changedAt = append(report.Moved, g.Name()), time.Now()
			case ctx.Err() != nil:
				whyStays = context.Cause(ctx).Error()
			case time.Since(changedAt) > replicaStallTimeout:
				whyStays = "its move makes no progress; see `vmctl events`"
			default:
				if whyStays = d.topology.WhyReplicaStays(ctx, g); whyStays != "" {
					break
				}
				progress, seed := d.replicaProgress(ctx, g)
				if progress != seen[g.ID] && progress != "" {
					seen[g.ID], changedAt = progress, time.Now()
				}
				deadline, isLimited := ctx.Deadline()
				err := checkCopyFits(seed.RemainingSeconds, time.Until(deadline))
				if !isLimited || err == nil || time.Since(began) < copyEstimateDelay {
					d.drain.update(api.Migration{
						VM: g.Name(), Phase: api.PhaseMovingReplica, Phases: []api.MigrationPhase{},
						Progress: seed.Progress, RemainingSeconds: seed.RemainingSeconds,
					})
					return false
				}
				whyStays = err.Error()
			}
			if d.drain.end(g); whyStays != "" {
				report.Stay = append(report.Stay, api.UnmigratedGuest{VM: g.Name(), Reason: whyStays})
			}
			return true
		})
		if len(pending) == 0 {
			return report
		}
	}
}

// replicaProgress asks a guest's owner about its replica. progress changes as long as the move advances.
func (d *Drainer) replicaProgress(ctx context.Context, g *guest.Guest) (progress string, seed api.ReplicaSeed) {
	ctx, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	owner := peerapi.Client(d.Peers, g.OwnerName())
	defer owner.Close()
	v, err := owner.VM(ctx, g.ID)
	if err != nil || v.Replica == nil {
		return "", seed
	}
	if v.Replica.Seed != nil {
		seed = *v.Replica.Seed
	}
	return fmt.Sprint(v.Replica.Node, v.Replica.Progress, seed.Node, seed.Progress), seed
}

// DrainWithReplicas implements api.MaintenanceManager.
func (d *Drainer) DrainWithReplicas(ctx context.Context) (api.MaintenanceResult, error) {
	if !d.hasThirdNode() {
		return api.MaintenanceResult{}, api.Errorf(api.Conflict, "drain the replicas of node %s: there is no third node to take them", d.Node).
			WithHint("Leave out --replicas.")
	}
	return d.maintain(ctx, true, true)
}

// placementWarnings describes the placement rules that the named guests break on their new nodes.
func (d *Drainer) placementWarnings(names []string) []string {
	return d.topology.PlacementWarnings(slices.DeleteFunc(d.Guests.List(), func(g *guest.Guest) bool { return !slices.Contains(names, g.Name()) })...)
}
