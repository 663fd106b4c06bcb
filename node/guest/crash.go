package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/vm"
)

// crashSwitchoverTimeout is how long a crashed guest waits for the peer to become its owner.
const crashSwitchoverTimeout = 5 * time.Second

// rollbackTimeout is how long it may take to preserve a crashed guest's disks and restore those of
// a snapshot.
const rollbackTimeout = time.Hour

// crashLoopWindow is how long after a rollback to a checkpoint or snapshot another crash is blamed
// on the restored state. The guest then boots instead of being rolled back again.
const crashLoopWindow = 10 * time.Minute

// crashHandler groups the methods that handle a guest crash.
type crashHandler struct{ *Guest }

// rollBack resumes a crashed guest from its last checkpoint or snapshot, if its restart policy asks
// for that. It returns "checkpoint" or "snapshot" accordingly, or "" if the policy is to boot.
// After an error, such as a second crash within crashLoopWindow, the caller boots the guest.
// lastAlive is the last sign of life of a hung guest, and zero if the guest did not hang.
func (g crashHandler) rollBack(ctx context.Context, lastAlive time.Time) (from string, err error) {
	record := g.State().Record()
	switch record.Spec.Restart.OnCrash {
	case vm.OnCrashResumeCheckpoint:
		from = "checkpoint"
	case vm.OnCrashRestoreSnapshot:
		from = "snapshot"
	default:
		return "", nil
	}
	now := time.Now()
	if lastRollback := record.RolledBackAt; lastRollback != nil && now.Sub(*lastRollback) < crashLoopWindow {
		return from, fmt.Errorf("it was rolled back %v ago and has crashed again", now.Sub(*lastRollback).Round(time.Second))
	}
	if from == "checkpoint" && !lastAlive.IsZero() {
		return from, errors.New("the checkpoint has the same hang")
	}
	if err := g.UpdateRecord(func(r *records.Guest) { r.RolledBackAt = &now }); err != nil {
		return from, err
	}
	if from == "checkpoint" {
		err = g.resumeOnPeer(ctx, record.OwnProtection())
	} else {
		g.DelayStartUntil(now.Add(rollbackTimeout))
		g.host.Agent.RestoreLatestSnapshot(g.ID, lastAlive)
	}
	if err != nil {
		return from, errors.Join(err, g.UpdateRecord(func(r *records.Guest) { r.RolledBackAt = record.RolledBackAt }))
	}
	g.CountRestart(now)
	return from, nil
}

// resumeOnPeer transfers ownership to the peer, which resumes the guest from its last checkpoint.
func (g crashHandler) resumeOnPeer(ctx context.Context, protection vm.Protection) error {
	if !protection.ResumesOnFailover() {
		return errors.New("it has no checkpoint, because its protection is " + protection.Level)
	}
	if err := g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, crashSwitchoverTimeout)
	defer cancel()
	if err := g.host.Peers.SyncWith(ctx, g.Primary.ReplicaNode()); err != nil { // the peer needs the time of this rollback to detect a crash loop
		return err
	}
	return g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Switchover{ID: id, Guest: guest} })
}
