package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service/snapshots"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// A protected guest that is not frozen is backed up from its replica, so that the running guest is not disturbed. The owner schedules the
// backup and updates the Catalog, while the guest's partner takes and copies the snapshot. The owner takes
// over any step that the partner cannot perform.

// maxReplicaAge limits the wait for a new checkpoint, and the age of the one from which a replica is backed up.
const maxReplicaAge = 30 * time.Second

// errReplicaNotApplicable means that the guest's protection, state or options rule out a backup
// from the replica. This is normal and causes no warning.
var errReplicaNotApplicable = errors.New("the guest has no replica with its memory")

var errNotInSync = errors.New("its replica is not in sync")

// checkReplicaUsable returns nil if the guest can be backed up from its replica, or else the reason
// why not.
func (rn *Runner) checkReplicaUsable(ctx context.Context, g *guest.Guest, o api.SnapshotOptions) error {
	now, partner := g.State(), rn.Peers.PartnerOf(g.ID)
	switch {
	case now.Record().Spec.HasSharedDisks(), !now.Record().Spec.Protection.ResumesOnFailover(), !now.IsRunning():
		return errReplicaNotApplicable
	case isFreezeDue(ctx, g, o.Quiesce): // a checkpoint's disks lack what the guest still caches
		return errReplicaNotApplicable
	case slices.ContainsFunc(g.Spec().Disks, func(d specs.Disk) bool { return g.MovedPool(d) != "" }): // only this node knows that pool
		return errReplicaNotApplicable
	case partner == "":
		return errors.New("it has no partner")
	case !rn.Peers.IsReachable(partner):
		return fmt.Errorf("node %s does not answer", partner)
	case now.ReplicationPhase() != state.Synced, now.ReplicaDiffers():
		return errNotInSync
	}
	return nil
}

func isFreezeDue(ctx context.Context, g *guest.Guest, choice *bool) bool {
	return replication.IsFreezeDue(ctx, g.State().Machine(), replication.CaptureOptions{Quiesce: choice})
}

// awaitNewCheckpoint waits until the replica has a checkpoint that was taken after the call. An older one would
// lack what the guest wrote just before the backup was requested.
func awaitNewCheckpoint(ctx context.Context, g *guest.Guest) error {
	requested, protector := time.Now(), g.State().Protector()
	errLate := fmt.Errorf("its replica gets no new checkpoint within %v", maxReplicaAge)
	if protector == nil || g.Spec().Protection.IntervalSeconds > maxReplicaAge.Seconds() {
		return errLate
	}
	ctx, cancel := context.WithTimeoutCause(ctx, maxReplicaAge, errLate)
	defer cancel()
	recheck := time.NewTicker(time.Second)
	defer recheck.Stop()
	for {
		last, updated := protector.WatchCheckpoints()
		if last.Time.After(requested) {
			return nil
		}
		if now := g.State(); now.Protector() != protector || now.ReplicationPhase() != state.Synced {
			return errNotInSync
		}
		select {
		case <-updated:
		case <-recheck.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// takeOnPartner asks the partner to take a snapshot from the guest's replica.
func (rn *Runner) takeOnPartner(ctx context.Context, g *guest.Guest, o api.SnapshotOptions,
	progress func(api.SnapshotProgress),
) (snap snapshot.Snapshot, err error) {
	if err := rn.checkReplicaUsable(ctx, g, o); err != nil {
		return snap, err
	}
	if err := awaitNewCheckpoint(ctx, g); err != nil {
		return snap, err
	}
	options := api.ReplicaBackupOptions{
		Name: backupSnapshotPrefix + time.Now().Format("20060102-150405.000"), Description: o.Description,
		NoMemory: o.NoMemory, After: api.Time{Time: time.Now().Add(-maxReplicaAge)},
	}
	partner := rn.client(rn.Peers.PartnerOf(g.ID))
	work, err := partner.KeepReplica(ctx, g.ID, options, func(w api.ReplicaBackupProgress) error { progress(w.SnapshotProgress); return nil })
	if err != nil {
		return snap, err
	}
	created := work.Result
	doubts, err := rn.catalog.replicaDoubts(g.ID)
	if err != nil || doubts.Cover(created.Time.Time) || g.State().ReplicaDiffers() { // a verification has ended meanwhile
		return snap, errors.Join(cmp.Or(err, errNotInSync), rn.snapshots.RemoveSnapshot(ctx, g.ID, created.ID))
	}

	snap.Record = snapshot.Record{
		ID: created.ID, VM: g.ID, Name: created.Name, Node: created.Node, Time: created.Time.Time,
		Before: g.State().Record().Snapshots, Spec: g.Spec(), Bytes: created.Bytes,
	}
	return snap, g.UpdateRecord(func(r *records.Guest) { r.Snapshots = snap.SelfAndAncestorIDs() })
}

func (rn *Runner) client(node string) api.BackupClient {
	return api.BackupClient{Client: peerapi.Client(rn.Peers, node)}
}

// KeepReplica backs up this node's replica of a guest on behalf of the guest's owner. The owner
// calls it twice: first to snapshot the replica and then, with o.Snapshot set, to copy that
// snapshot to a target.
func (rn *Runner) KeepReplica(ctx context.Context, guestName string, o api.ReplicaBackupOptions,
	progress func(api.ReplicaBackupProgress),
) (work api.ReplicaBackupProgress, err error) {
	g, err := rn.Guests.Lookup(guestName)
	if err != nil {
		return work, err
	}
	unlock, ok := rn.tryLockGuest(g.ID)
	if !ok {
		return work, api.Errorf(api.Conflict, "back up %s: a backup of it is under way", g.Name())
	}
	defer unlock()
	if o.Snapshot == "" {
		return rn.snapshotReplica(ctx, g, o, progress)
	}
	return rn.copyReplicaSnapshot(ctx, g, o.Snapshot, o.Place, progress)
}

// snapshotReplica takes a backup snapshot of this node's replica of a guest.
func (rn *Runner) snapshotReplica(ctx context.Context, g *guest.Guest, o api.ReplicaBackupOptions,
	progress func(api.ReplicaBackupProgress),
) (work api.ReplicaBackupProgress, err error) {
	work.VM, work.Phase = g.Name(), api.SnapshotStoring
	options := api.SnapshotOptions{Name: o.Name, Description: o.Description, NoMemory: o.NoMemory, Backup: true}
	created, err := rn.snapshots.SnapshotReplica(ctx, g, options, o.After.Time, func(read int64) {
		update := work
		update.DoneBytes = read
		progress(update)
	})
	if err != nil {
		return work, api.Errorf(api.Conflict, "%v", err)
	}
	rn.removeStaleSnapshots(ctx, created)
	work.Phase, work.Snapshot, work.Progress = api.SnapshotDone, created.Name, 1
	work.Result = &api.Snapshot{
		VM: g.Name(), UUID: g.ID, Name: created.Name, ID: created.ID, Node: created.Node,
		Time: api.Time{Time: created.Time}, Bytes: created.Bytes, StoredBytes: created.AddedBytes,
	}
	return work, nil
}

// copyReplicaSnapshot copies a local snapshot of a replica to a target. It does not update the
// guest's backup status, which only the owner writes.
func (rn *Runner) copyReplicaSnapshot(ctx context.Context, g *guest.Guest, snapshotID, targetName string,
	progress func(api.ReplicaBackupProgress),
) (work api.ReplicaBackupProgress, err error) {
	work.VM = g.Name()
	reportMissing := func(what string, err error) (api.ReplicaBackupProgress, error) {
		work.Lacks, work.Reason = what, oneLine(err)
		return work, nil
	}
	target, err := rn.catalog.target(targetName)
	if err != nil { // the target may be so new that this node has not learned of it yet
		return reportMissing(api.LacksPlace, err)
	}
	snap, err := rn.targets.findLocalSnapshot(ctx, snapshotID)
	if errors.Is(err, errSnapshotGone) {
		return reportMissing(api.LacksSnapshot, err)
	}
	if err != nil {
		return work, err
	}
	work.Place, work.Phase, work.TotalBytes = target.Name, api.BackupCopying, snap.Bytes
	created, err := rn.targets.copyToTarget(ctx, target, snap, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(snap.Bytes, 1))
		progress(update)
	})
	switch {
	case errors.Is(err, repository.ErrFull):
		return reportMissing(api.LacksRoom, err)
	case errors.Is(err, repository.ErrUnreachable), errors.Is(err, context.DeadlineExceeded):
		return reportMissing(api.LacksPlace, err)
	case err != nil:
		return work, targetError("copy the backup of "+g.Name()+" from node "+rn.Node+" to "+target.Name, err)
	}
	rn.removeStaleSnapshots(ctx, snap.Snapshot)
	view := created.view()
	work.Backup, work.Phase, work.Progress = &view, api.SnapshotDone, 1
	return work, nil
}

// copyFromHolder asks the node that has a snapshot to copy it to the target. If that node cannot reach the
// target, this node relays the copy.
func (rn *Runner) copyFromHolder(ctx context.Context, p records.BackupTarget, snap snapshots.Located, progress func(read int64)) (view api.Backup, err error) {
	holder := rn.client(snap.Holder) // the guest may have changed its partner since the snapshot
	work, err := holder.KeepReplica(ctx, snap.VM, api.ReplicaBackupOptions{Snapshot: snap.ID, Place: p.Name}, func(w api.ReplicaBackupProgress) error {
		progress(w.DoneBytes)
		return nil
	})
	if err != nil {
		return view, err
	}
	switch work.Lacks {
	case "":
		return *work.Backup, nil
	case api.LacksSnapshot:
		return view, errSnapshotGone
	case api.LacksRoom:
		return view, fmt.Errorf("%w: %s", repository.ErrFull, work.Reason)
	}
	created, err := rn.targets.copyToTarget(ctx, p, snap, progress)
	if err != nil {
		return view, err
	}
	text := fmt.Sprintf("the backup of %s was copied to target %s through this node, because node %s cannot reach the target: %s",
		snap.Spec.Name, p.Name, snap.Node, work.Reason)
	rn.Journal.Record(events.Info, "backup-through-owner", snap.Spec.Name, text)
	return created.view(), nil
}
