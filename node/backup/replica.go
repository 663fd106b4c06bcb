package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// A protected guest is backed up from its replica, so that the running guest is not disturbed. The
// owner schedules the backup and updates the Catalog, while the peer takes and copies the snapshot.
// The owner takes over any step that the peer cannot perform.

// maxReplicaAge is the maximum age of the checkpoint from which a replica is backed up.
const behind = 30 * time.Second

// errReplicaNotApplicable means that the guest's protection, state or options rule out a backup
// from the replica. This is normal and causes no warning.
var errApart = errors.New("the guest has no replica with its memory")

// checkReplicaUsable returns nil if the guest can be backed up from its replica, or else the reason
// why not.
func (b *Backups) replicaFits(g *guest.Guest, o api.BackupOptions) error {
	now := g.Now()
	switch {
	case o.Quiesce, !now.Record.Spec.Protection.Resumes(), !now.Running():
		return errApart
	case !b.Commands.Core.PeerHeard():
		return errors.New("the other node does not answer")
	case now.Phase != state.Synced:
		return errors.New("its replica is not complete")
	}
	return nil
}

// takeOnPeer asks the peer to take a snapshot from the guest's replica.
func (b *Backups) takeThere(ctx context.Context, g *guest.Guest, o api.BackupOptions, tell func(api.SnapshotWork)) (one snapshot.Snapshot, err error) {
	if err := b.replicaFits(g, o); err != nil {
		return one, err
	}
	options := api.ReplicaOptions{Name: prefix + time.Now().Format("20060102-150405.000"), Description: o.Description, NoMemory: o.NoMemory, After: api.Time{Time: time.Now().Add(-behind)}}
	work, err := b.peer().KeepReplica(ctx, g.ID, options, func(w api.ReplicaWork) error { tell(w.SnapshotWork); return nil })
	if err != nil {
		return one, err
	}
	made := work.Result
	one.Record = snapshot.Record{
		ID: made.ID, VM: g.ID, Name: made.Name, Node: made.Node, Time: made.Time.Time, Before: g.Now().Record.Snapshots, Spec: g.Spec(), Bytes: made.Bytes,
	}
	return one, g.Write(func(r *records.Guest) { r.Snapshots = one.From() })
}

func (b *Backups) peer() api.BackupClient { return api.BackupClient{Client: b.Commands.PeerClient()} }

// KeepReplica implements api.BackupKeeper. The guest's owner calls it on the peer, first to
// snapshot the replica and then, with o.Snapshot set, to copy that snapshot to a target.
func (b *Backups) KeepReplica(ctx context.Context, name string, o api.ReplicaOptions, tell func(api.ReplicaWork)) (work api.ReplicaWork, err error) {
	g, err := b.Commands.Guests.Named(name)
	if err != nil {
		return work, err
	}
	end, ok := b.turns.guest(g.ID)
	if !ok {
		return work, api.Errorf(api.Conflict, "back up %s: a backup of it is under way", g.Name())
	}
	defer end()
	work.VM = g.Name()
	if o.Snapshot != "" {
		return b.bringReplica(ctx, g, o, work, tell)
	}
	work.Phase = api.SnapshotStoring
	made, err := b.Snapshots.KeepReplica(ctx, g, api.SnapshotOptions{Name: o.Name, Description: o.Description, NoMemory: o.NoMemory, Backup: true}, o.After.Time, func(read int64) {
		now := work
		now.DoneBytes = read
		tell(now)
	})
	if err != nil {
		return work, api.Errorf(api.Conflict, "%v", err)
	}
	b.tidy(ctx, g.ID)
	work.Phase, work.Snapshot, work.Progress = api.SnapshotDone, made.Name, 1
	work.Result = &api.Snapshot{VM: g.Name(), UUID: g.ID, Name: made.Name, ID: made.ID, Node: made.Node, Time: api.Time{Time: made.Time}, Bytes: made.Bytes, StoredBytes: made.Stored}
	return work, nil
}

// copyReplicaSnapshot copies a local snapshot of a replica to a target. It does not update the
// guest's backup status, which only the owner writes.
func (b *Backups) bringReplica(ctx context.Context, g *guest.Guest, o api.ReplicaOptions, work api.ReplicaWork, tell func(api.ReplicaWork)) (api.ReplicaWork, error) {
	lacks := func(what string, err error) (api.ReplicaWork, error) {
		work.Lacks, work.Reason = what, oneLine(err)
		return work, nil
	}
	place, err := b.Book.place(o.Place)
	if err != nil { // the target may not have been synced to this node yet
		return lacks(api.LacksPlace, err)
	}
	one, err := b.here(ctx, o.Snapshot)
	if errors.Is(err, errGone) {
		return lacks(api.LacksSnapshot, err)
	}
	if err != nil {
		return work, err
	}
	work.Place, work.Phase, work.TotalBytes = place.Name, api.BackupCopying, one.Bytes
	made, err := b.copy(ctx, place, one, func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(one.Bytes, 1))
		tell(now)
	})
	switch {
	case errors.Is(err, repository.ErrFull):
		return lacks(api.LacksRoom, err)
	case errors.Is(err, repository.ErrAway), errors.Is(err, context.DeadlineExceeded):
		return lacks(api.LacksPlace, err)
	case err != nil:
		return work, explain("copy the backup of "+g.Name()+" from node "+b.Commands.Node+" to "+place.Name, err)
	}
	b.tidy(ctx, g.ID)
	view := made.view()
	work.Backup, work.Phase, work.Progress = &view, api.SnapshotDone, 1
	return work, nil
}

// copyFromPeer asks the peer to copy its snapshot to the target. If the peer cannot reach the
// target, this node relays the copy.
func (b *Backups) bringThere(ctx context.Context, p records.BackupPlace, one Placed, tell func(read int64)) (view api.Backup, err error) {
	work, err := b.peer().KeepReplica(ctx, one.VM, api.ReplicaOptions{Snapshot: one.ID, Place: p.Name}, func(w api.ReplicaWork) error {
		tell(w.DoneBytes)
		return nil
	})
	if err != nil {
		return view, err
	}
	switch work.Lacks {
	case "":
		return *work.Backup, nil
	case api.LacksSnapshot:
		return view, errGone
	case api.LacksRoom:
		return view, fmt.Errorf("%w: %s", repository.ErrFull, work.Reason)
	}
	made, err := b.copy(ctx, p, one, tell)
	if err != nil {
		return view, err
	}
	b.Commands.Journal.Record(events.Info, "backup-through-owner", one.Spec.Name, fmt.Sprintf("the backup of %s went to place %s by way of this node, because node %s cannot reach that: %s", one.Spec.Name, p.Name, one.Node, work.Reason))
	return made.view(), nil
}
