package topology

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha/placement"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/registry"
	"vmctl/node/replication/mirror"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const moveAttempt = "move the replica of"

// PrepareChange checks the node that a change names for the replica. If the change protects the guest,
// it chooses the replica's node anew, which costs nothing yet.
func (t *grown) PrepareChange(ctx context.Context, g *guest.Guest, old, spec specs.Spec, force bool) error {
	protects := old.Protection.Level == specs.ProtectNone && spec.Protection.Level != specs.ProtectNone && spec.Protection.Level != ""
	names := spec.Protection.ReplicaOn != old.Protection.ReplicaOn && spec.Protection.ReplicaOn != ""
	if !protects && !names {
		return nil
	}
	r := t.requestFor(ctx, g, spec.Protection.ReplicaOn)
	r.spec.Protection, r.spec.Recovery, r.force = spec.Protection, spec.Recovery, force
	if r.only == t.Node && !names {
		r.only = ""
	}
	if !protects {
		_, err := t.choosePartner(r, nil)
		return err
	}
	_, err := t.changePartner(ctx, g, r, "it has got protection")
	if err != nil && !names && t.canSwitchOver(g) { // the present partner will do, as when etcd is unavailable
		return nil
	}
	return err
}

// isCatchingUp reports whether a guest's replica has been complete before, and is being resynced. A
// planned move waits for that, because it can then keep the guest protected.
func (t *grown) isCatchingUp(now state.State) bool {
	return now.Record().Spec.Protection.Level != specs.ProtectNone && now.IsRunning() && isSettled(now) &&
		now.ReplicationPhase() != state.Synced && now.ResyncFailure() == "" && t.Peers.IsReachable(now.Partner())
}

// RequestPartner acts on a new replica_on. The placer moves a replica that needs a seed. The caller must
// hold the guest's step lock.
func (t *grown) RequestPartner(ctx context.Context, g *guest.Guest, node string, force bool) (warnings []string) {
	if t.forcedPartners.Delete(g.ID); force {
		t.forcedPartners.Store(g.ID, node)
	}
	now, spec := g.State(), g.Spec()
	if now.Partner() != node && (needsSeed(now) || t.isCatchingUp(now)) {
		return []string{fmt.Sprintf("the disks of %s are copied to node %s in the background; at the end, the guest %s",
			spec.Name, node, effectOfChange(g, true))}
	}
	changed, err := t.changePartner(ctx, g, t.requestFor(ctx, g, node), "its spec has replica_on "+node)
	if err != nil {
		return []string{fmt.Sprintf("the replica moves to node %s later: %s", node, api.AsError(err).Message)}
	} else if changed && spec.Protection.Level != specs.ProtectNone {
		return []string{fmt.Sprintf("%s is unprotected until its new replica on node %s is in sync", spec.Name, node)}
	}
	return nil
}

// seedPartner copies a guest's disks to a node. The caller's operation must use the guest's placement. The caller must not hold
// the guest's step lock, because the copy can take hours.
func (t *grown) seedPartner(ctx context.Context, g *guest.Guest, node string, bandwidth int64, progress func(mirror.State)) error {
	if problem, _ := t.registry.Health(); problem != "" { // the change of pair would fail afterwards
		return api.Errorf(api.Unreachable, "%s", problem)
	}
	if err := cmp.Or(t.checkDisksTrusted(ctx, g), g.RefuseIf(ctx, moveAttempt, guest.InTransition)); err != nil {
		return err
	}
	for ; ctx.Err() == nil; wait.Sleep(ctx, placementRetryDelay) {
		if err := g.Primary.SeedReplica(ctx, node, bandwidth, progress); err != nil {
			return fmt.Errorf("copy its disks to node %s: %w", node, err)
		}
		if g.RefuseIf(ctx, moveAttempt, guest.InUse(operation.Disks)) == nil { // otherwise keep the seed fresh until the backup or snapshot has ended
			return nil
		}
	}
	return context.Cause(ctx)
}

// afterSeed returns the request for the node that has a seed, and thus needs no further disk space.
func (r placementRequest) afterSeed(node string) placementRequest {
	r.only, r.diskBytes, r.isSeeded = node, nil, true
	return r
}

// moveReplica seeds a node and makes it the guest's partner. The guest's replication, or the stoppedWatcher, completes the replica.
// The context seeding covers only the copy. The replica is not synced during the change of pair, so the move seems obsolete then.
func (t *grown) moveReplica(ctx, seeding context.Context, g *guest.Guest, node, cause string) error {
	command := guest.Command{Kind: operation.MoveReplica, Params: operation.MoveParams{Destination: node}, Attempt: moveAttempt}
	return g.Do(seeding, command, func(yielding context.Context, move *guest.Operation) error {
		if err := move.Store(); err != nil {
			return err
		}

		err := t.seedPartner(yielding, g, node, 0, func(mirror.State) {})
		if err != nil {
			return cmp.Or(yielding.Err(), err) // giving way to a command is no failure
		}

		ctx := operation.WithJob(ctx, operation.JobOf(yielding))
		gaveWay := g.StepInBackground(yielding, func() error {
			_, err = t.changePartner(ctx, g, t.requestFor(ctx, g, node).afterSeed(node), cause)
			return nil
		})
		if gaveWay != nil {
			return yielding.Err()
		}
		return err
	})
}

// checkDisksTrusted fails if the guest's replica may have writes that its own disks have lost.
func (t *grown) checkDisksTrusted(ctx context.Context, g *guest.Guest) error {
	now := g.State()
	if t.Peers.IsExpelled(now.Partner()) {
		return nil
	}
	if failure := now.LocalState().DiskFailure; failure != "" {
		return api.Errorf(api.Conflict, "its replica stays on node %s, because a disk has failed here: %s", now.Partner(), failure)
	}
	return g.RefuseIf(ctx, moveAttempt, guest.DamagedImage)
}

// effectOfChange says what a change of pair means for a guest.
func effectOfChange(g *guest.Guest, isSeeded bool) string {
	switch {
	case !isSeeded:
		return "is unprotected until its new replica is in sync"
	case !g.ShouldRun():
		return "stays protected"
	case g.Spec().Protection.ResumesOnFailover():
		return "pauses while its last disk writes are copied, and a failover boots it until its memory is copied too"
	}
	return "pauses while its last disk writes are copied"
}

// requestFor returns the request for a new partner of an existing guest.
func (t *grown) requestFor(ctx context.Context, g *guest.Guest, only string) placementRequest {
	r := placementRequest{spec: g.Spec(), only: only, diskBytes: map[string]int64{}}
	if forced, _ := t.forcedPartners.Load(g.ID); forced == only {
		r.force = true
	}
	for i, d := range r.spec.Disks {
		path := g.DiskFile(d).Path
		r.diskBytes[d.Name], _ = disk.WithinDeadline(ctx, path, func() (int64, error) { return disk.AllocatedBytes(path) })
		if pool := t.storage.PoolOf(path); pool != "" && !d.IsShared() {
			r.spec.Disks = slices.Clone(r.spec.Disks)
			r.spec.Disks[i].Pool = pool
		}
	}
	return r
}

// changePartner moves a guest of this node to the best partner for a request, unless that is its
// partner already. The caller must hold the guest's step lock. cause begins the explanation.
func (t *grown) changePartner(ctx context.Context, g *guest.Guest, r placementRequest, cause string) (changed bool, _ error) {
	if err := cmp.Or(t.checkDisksTrusted(ctx, g), g.RefuseIf(ctx, moveAttempt, guest.InTransition)); err != nil {
		return false, err
	}

	// The operation's context is not used, so that a command waits for this step. To cancel it would outdate the replica.
	command := guest.Command{Kind: operation.MoveReplica, Attempt: moveAttempt, AlsoUses: operation.Disks}
	err := g.Do(ctx, command, func(_ context.Context, move *guest.Operation) (err error) {
		changed, err = t.changeSeat(ctx, g, move, r, cause)
		return err
	})
	return changed, err
}

// changeSeat reserves a seat with the best partner in the registry, and moves the guest to it.
func (t *grown) changeSeat(ctx context.Context, g *guest.Guest, move *guest.Operation, r placementRequest, cause string) (changed bool, err error) {
	old := g.State().Partner()
	if _, err := t.choosePartner(r, nil); err != nil { // spare etcd a guest that fits nowhere
		return false, err
	}
	var choice placement.Choice
	var next registry.Entry
	err = t.registry.UpdateGuest(ctx, g.ID, func(all map[string]registry.Entry) (_ registry.Entry, err error) {
		stored := all[g.ID]
		if stored.Owner == old && stored.Seat == g.State().Seat()+1 { // the former owner has reserved that seat, and then lost the guest
			stored.Seat--
		}
		if next, err = t.entryOf(g, stored); err == nil {
			choice, err = t.choosePartner(r, all)
		}
		if choice.Host != old {
			next.Seat, next.Partner, next.CopyBytes = next.Seat+1, choice.Host, 0
			for _, d := range r.spec.LocalDisks() {
				next.CopyBytes += r.diskBytes[d.Name]
			}
		}
		return next, err
	})
	if err != nil || choice.Host == old {
		return false, err
	}
	move.Plan(operation.MoveParams{Destination: choice.Host})
	if err := cmp.Or(g.Primary.AnnounceAlteration(ctx), move.Store()); err != nil {
		return false, err
	}
	if err := cmp.Or(t.Peers.SyncIfReachable(ctx, choice.Host), t.thirdVotes.Configure(ctx, choice.Host)); err != nil {
		return false, api.Errorf(api.Unreachable, "node %s does not answer: %v", choice.Host, err)
	}
	reason := cause + "; " + choice.Reason
	g.Seat.SetCopyBytes(next.CopyBytes)
	if err := g.Seat.ChangePair(ctx, move, next.Seat, reason); err != nil {
		return false, err
	}
	if g.Spec().Protection.Level != specs.ProtectNone {
		t.Journal.Record(events.Warning, "replica-reassigned", g.Name(), fmt.Sprintf(
			"the replica of %s moves from node %s to node %s, and the guest %s: %s",
			g.Name(), old, choice.Host, effectOfChange(g, r.isSeeded), reason))
	}
	return true, nil
}

func (t *grown) CheckDrainable(ctx context.Context) error {
	t.Peers.SyncAll(ctx)
	return nil // each guest finds its own destination
}

func (t *grown) NeedsPartnerForRemoval(g *guest.Guest) bool {
	if t.Peers.IsExpelled(t.Peers.PartnerOf(g.ID)) {
		return false
	}
	if g.HasConfiguredProtection() {
		return true
	}

	// The guest stays bound to its third vote, and may fail over, until another voter knows that its protection has ended.
	core, err := t.core.GuestStatus(context.Background(), g.ID)
	return err != nil || len(core.Guests) == 1 && core.Guests[0].Bound != ""
}

// PrepareDestination sends a protected guest to its replica, if it can.
func (t *grown) PrepareDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration,
	progress func(api.Migration),
) error {
	awaitLease(ctx, g)
	t.Peers.SyncAll(ctx)
	partner, isProtected := t.Peers.PartnerOf(g.ID), g.HasConfiguredProtection()
	if status.To = partner; options.To == partner ||
		options.To == "" && (g.State().KnownDamage() != "" || isProtected && t.canSwitchOver(g) && !t.hasBetterHost(ctx, g)) {
		return nil
	}
	r := t.requestFor(ctx, g, options.To)
	r.force = options.Force && options.To != ""
	choice, err := t.choosePartner(r, nil)
	if err != nil || choice.Host == partner {
		return err
	}
	isSeeded := needsSeed(g.State())
	if status.To, r.only = choice.Host, choice.Host; isProtected && g.IsRunning() {
		status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s; at the end of the copy, the guest %s",
			choice.Host, g.Name(), effectOfChange(g, true))}
		if !isSeeded {
			status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s, so the guest is unprotected while it is copied there", choice.Host, g.Name())}
		}
	}
	if options.DryRun {
		return nil
	}
	if isSeeded {
		if err := g.RefuseIf(ctx, moveAttempt, guest.InUse(operation.Disks)); err != nil {
			return err
		}
		if err := t.seedDestination(ctx, g, options, status, progress); err != nil {
			return err
		}
		r = r.afterSeed(choice.Host)
	}
	return g.Step(func() error {
		_, err := t.changePartner(ctx, g, r, "it was migrated")
		if err != nil && options.To == "" && t.canSwitchOver(g) { // as when etcd is unavailable
			status.To, status.Warnings = partner, nil
			return nil
		}
		return err
	})
}

// awaitLease waits briefly, because a guest that has just been created has no lease yet, and so seems to have been taken over.
func awaitLease(ctx context.Context, g *guest.Guest) {
	const patience, pollInterval = 3 * time.Second, 20 * time.Millisecond

	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for now := g.State(); ctx.Err() == nil && now.IsOwner() && !now.HasLease(); now = g.State() {
		wait.Sleep(ctx, pollInterval)
	}
}

// phaseSeeding names the time that a migration spends before its change of pair.
const phaseSeeding = "seeding"

// seedDestination copies the guest's disks to status.To. Clients see that as a part of the pre-copy phase.
func (t *grown) seedDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, progress func(api.Migration)) error {
	if timeout := service.Seconds(options.TimeoutSeconds); timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it took longer than the timeout of %v", timeout))
		defer cancel()
	}
	began, update := time.Now(), *status
	update.Phase = string(migrate.PreCopy)
	err := t.seedPartner(ctx, g, status.To, options.MaxBandwidth, func(now mirror.State) {
		update.Progress, update.RemainingSeconds = min(now.ResyncProgress(), 0.99), now.ResyncTimeLeft(time.Now()).Seconds()
		progress(update)
	})
	status.Phases = []api.MigrationPhase{{Phase: phaseSeeding, Seconds: time.Since(began).Seconds()}}
	return err
}
