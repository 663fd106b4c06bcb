package guests

import (
	"context"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/store"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Remover removes guests, with their disks and replicas.
type Remover struct {
	service.Base
	db        *store.DB
	storage   *storage.Service
	diverged  *storage.Diverged
	topology  *topology.Service
	power     *Power
	registrar *Registrar
}

// NewRemover returns a Remover.
func NewRemover(base service.Base, db *store.DB, storage *storage.Service, diverged *storage.Diverged, topology *topology.Service,
	power *Power, registrar *Registrar,
) *Remover {
	return &Remover{Base: base, db: db, storage: storage, diverged: diverged, topology: topology, power: power, registrar: registrar}
}

// Remove deletes a guest, its disks and its replica. A running guest is removed only if
// killIfRunning is set.
func (r *Remover) Remove(ctx context.Context, guestName string, killIfRunning bool) error {
	_, err := r.RemoveVM(ctx, guestName, killIfRunning)
	return err
}

// RemoveVM is like Remove, but also reports which files were deleted and which were left.
func (r *Remover) RemoveVM(ctx context.Context, guestName string, force bool) (api.GuestRemovalResult, error) {
	return r.remove(ctx, guestName, force, force, removalLock(force))
}

// UndoCreation removes a guest whose creation has failed, even if it was to be locked.
func (r *Remover) UndoCreation(ctx context.Context, id string) error {
	_, err := r.remove(ctx, id, true, true)
	return err
}

func (r *Remover) remove(ctx context.Context, guestName string, killIfRunning, discardsEdits bool,
	conflicts ...guest.Conflict,
) (report api.GuestRemovalResult, err error) {
	if killIfRunning {
		if err := r.registrar.reclaim(ctx, guestName); err != nil {
			return report, err
		}
	}
	g, err := r.OwnedGuest(guestName)
	if err != nil {
		return report, err
	}
	if err := g.RefuseIf(ctx, "remove", conflicts...); err != nil {
		return report, err
	}
	partner := r.Peers.PartnerOf(g.ID)
	if partner != "" && !r.Peers.IsReachable(partner) && r.topology.Current().NeedsPartnerForRemoval(g) && !killIfRunning {
		return report, api.Errorf(api.Unreachable, "remove %s: node %s does not answer, so the replica there cannot be removed", guestName, partner).
			WithHint("Wait for that node, or give --force. Then the replica is removed when the node is back.%s", forceWarning(g))
	}
	if killIfRunning {
		err = r.endShutdown(ctx, g)
		if err != nil {
			return report, err
		}
	}

	command := guest.Command{
		Kind: operation.Remove, Params: operation.RemoveParams{DiscardsEdits: discardsEdits}, Attempt: "remove", InOneStep: true,
		RefuseIf: conflicts, // again, because a change may have held the step lock
	}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		report, err = r.removeInStep(ctx, g, op, partner, killIfRunning, discardsEdits)
		return err
	})
	return report, err
}

// endShutdown kills a guest whose stop or reboot would hold the step lock until its timeout, unless the removal is to be refused.
func (r *Remover) endShutdown(ctx context.Context, g *guest.Guest) error {
	err := r.storage.RefuseHoldingUserDisks(g)
	if err != nil {
		return err
	}

	r.power.cancelReboot(ctx, g)
	guest.KillIfStopping(ctx, g)
	return nil
}

func (r *Remover) removeInStep(ctx context.Context, g *guest.Guest, op *guest.Operation, partner string,
	killIfRunning, discardsEdits bool,
) (report api.GuestRemovalResult, err error) {
	if err := r.storage.RefuseHoldingUserDisks(g); err != nil {
		return report, err
	}
	if killIfRunning || !g.IsRunning() { // a removal that is refused must not cost hours of copying
		g.Operations.CancelBackgroundWork()
	}
	if err := g.RemovedDisks.KeepRemovedDisks(ctx); err != nil {
		return report, service.Prefixed("remove "+g.Name(), err)
	}
	warnings, err := r.stopForRemoval(ctx, g, op, killIfRunning)
	if err != nil {
		return report, err
	}
	if !killIfRunning { // a restore would otherwise run beside the guest that the partner takes over
		if err := g.Power.RefuseIfStopMayBeUndone(ctx, "remove"); err != nil {
			return report, err
		}
		warnings = nil // the stop is confirmed by now
	}
	g.Operations.Cancel(operation.AddDisk)
	if discardsEdits || g.Gate.CheckHeld() == nil {
		err = r.storage.ClaimSharedDisksForRemoval(ctx, g, killIfRunning)
	} else if g.Spec().HasSharedDisks() { // they are spared, so their pool need not work
		err = r.storage.ReserveSharedDisks(ctx, g, "remove")
	}
	if err != nil {
		return report, err
	}
	if err := r.rememberName(g.Spec()); err != nil {
		return report, err
	}
	if partner == "" { // with nobody to tell, the lease record's tombstone is erased at once, and cannot be the commit point
		if err := op.Store(); err != nil {
			return report, err
		}
	}
	if err := g.Gate.SpareEditedDisks(discardsEdits); err != nil {
		return report, service.Prefixed("remove "+g.Name(), err)
	}
	deleted, left := r.remoteFiles(g)
	err = g.Lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.RemoveGuest{ID: id, Guest: guest} })
	if err != nil && api.AsError(err).Code != api.NotFound { // NotFound means that an earlier attempt removed the lease record
		return report, err
	}
	if err := g.Removal.Remove(); err != nil {
		return report, err
	}
	select {
	case <-g.Removal.CleanupDone():
	case <-ctx.Done():
		return report, ctx.Err()
	}
	// The user's next command may go to another node, and reuse the guest's devices. A failed sync is repeated in the background.
	informed := r.Peers.SyncAll(ctx)
	for i, file := range deleted {
		if !slices.Contains(informed, file.Node) {
			deleted[i].What += " (pending until its node is back)"
		}
	}
	text := g.Name() + " and its disks removed"
	if report = g.Removal.RemovalReport(); len(report.Left) > 0 {
		text = g.Name() + " removed, but not all of its disks"
	}
	r.Journal.Record(events.Info, "guest-removed", g.Name(), text)
	return api.GuestRemovalResult{Deleted: slices.Concat(report.Deleted, deleted), Left: slices.Concat(report.Left, left), Warnings: warnings}, nil
}

// forceWarning completes a hint that suggests --force.
func forceWarning(g *guest.Guest) string {
	if g.Gate.CheckHeld() == nil {
		return ""
	}
	return " The guest has gone to another site, so --force also discards later changes to its disks here."
}

// remoteFiles lists the files that other nodes delete, and those they leave, when they learn of
// the guest's removal.
func (r *Remover) remoteFiles(g *guest.Guest) (deleted, left []api.RemovedGuestFile) {
	partner := r.Peers.PartnerOf(g.ID)
	if partner == "" || r.Peers.IsRemoved(partner) {
		return nil, nil
	}
	now := g.State()
	if spec := now.Record().Spec; spec.Protection.Level != specs.ProtectNone && (len(spec.LocalDisks()) > 0 || !spec.HasSharedDisks()) {
		deleted = append(deleted, api.RemovedGuestFile{Node: partner, What: "the replica"})
		info := r.Peers.Info(partner)
		for _, d := range spec.LocalDisks() {
			if name := r.storage.ReplicaPool(g, d.Name); name != "" {
				if status, _ := info.Pools.Find(name); status.Problem != "" {
					left = append(left, api.RemovedGuestFile{Node: partner, What: fmt.Sprintf("the replica of disk %s, until pool %s is back", d.Name, name)})
				}
			}
		}
	}
	for node, diverged := range r.diverged.OnOtherNodes(g) {
		for _, k := range diverged {
			deleted = append(deleted, api.RemovedGuestFile{Node: node, Path: k.Path, What: fmt.Sprintf("diverged disks of epoch %d", k.Epoch)})
		}
	}
	for _, d := range now.Record().Spec.Disks {
		if _, here := now.LocalState().UserSuppliedDiskFile(d.Name); d.Path != "" && !here && g.DiskFile(d).Path != d.Path {
			node := partner
			if !disk.IsMissing(d.Path) { // this node cannot tell which node has the user's file
				node = r.Node + " or " + partner
			}
			left = append(left, api.RemovedGuestFile{Node: node, Path: d.Path, What: "your file of disk " + d.Name + ", which may be outdated"})
		}
	}
	return deleted, left
}

// stopForRemoval ensures that a guest is not running and will not be started. If the guest is
// running, stopForRemoval kills it if force is set, and fails otherwise. A QEMU that this agent has
// not adopted yet, such as a frozen one, exits when its files are removed.
func (r *Remover) stopForRemoval(ctx context.Context, g *guest.Guest, op *guest.Operation, force bool) (warnings []string, _ error) {
	if !force {
		if err := g.RefuseIf(ctx, "remove", guest.InUse(operation.Power)); err != nil {
			return nil, err
		}
		m, err := g.WaitForStart(ctx)
		if err != nil {
			return nil, err
		}
		if m != nil {
			return nil, api.Errorf(api.Conflict, "remove %s: it is running", g.Name()).
				WithHint("First stop it with `vmctl vm stop %s`, or give --force.%s", g.Name(), forceWarning(g))
		}
	}
	if now := g.State(); !now.CheckedForLeftoverQEMU() || !now.IsRunning() && !now.MayBeStarting() && !now.ShouldRun() {
		return g.Power.EarlierStopWarnings(), nil
	}
	if force { // without this, a crash would leave a guest that is killed, but not removed
		if err := op.Store(); err != nil {
			return nil, err
		}
	}
	warnings, err := r.power.kill(ctx, g)
	return warnings, service.SpecError(err)
}

func (r *Remover) removedNames() records.Settings[string] {
	return records.NewSharedSettings[string](r.db, "removed-guest", r.Peers.TriggerSync)
}

// RemovedGuestNames returns, by UUID, the last names of the guests that were renamed and later removed. Their
// snapshots and backups may have a name that has since passed to another guest.
func (r *Remover) RemovedGuestNames() map[string]string {
	names, err := r.removedNames().All()
	if err != nil {
		r.Log.Warn("cannot read the names of removed guests", "error", err)
	}
	return names
}

// rememberName records the name of a guest that is about to be removed, if the guest ever had another.
func (r *Remover) rememberName(spec specs.Spec) error {
	if spec.OriginalName == "" && r.RemovedGuestNames()[spec.UUID] == "" {
		return nil
	}
	return r.removedNames().Set(spec.UUID, &spec.Name)
}
