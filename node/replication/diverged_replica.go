package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
	"vmctl/store/durable"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// If an owner's image has changed outside of replication, nothing tells a repair from damage. The replica follows the owner,
// but may be the only copy of acknowledged writes, so the blocks that its resync overwrites become diverged disks.

// retainBeforeAlteration starts the logs for an alteration that this node has not seen yet. The caller must hold s.replicaMu.
func (s *Secondary) retainBeforeAlteration(request records.OpenReplicaRequest) error {
	local := s.guest.State().LocalState()
	if request.Alteration == 0 && !request.Grow { // a later owner knows nothing of it
		request.Alteration = s.missedAlteration()
	}
	if request.Alteration == 0 || request.Alteration == local.Alteration {
		return nil
	}
	if err := s.Diverged.noteAlteredOwner(local.Retained); err != nil {
		return fmt.Errorf("keep the former owner's disks: %w", err)
	}
	retained, err := s.beginLogs(request.Alteration, s.disksAtRisk(local, request), false)
	if err != nil {
		return err
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Alteration = request.Alteration
		p.Retained = cmp.Or(retained, p.Retained)
	})
}

// retainAfterCrash starts the logs for the first resync from an owner that has crashed. Nothing tells its lost page cache from a
// rollback that has undone flushed writes. The first is far more likely, so these logs are pruned like those of a failover, and
// replication continues without them. The caller must hold s.replicaMu.
func (s *Secondary) retainAfterCrash(request records.OpenReplicaRequest) {
	now := s.guest.State()
	local := now.LocalState()
	if request.Crash == 0 || local.Retained.ChainTo(request.Crash) != nil {
		return
	}

	mayBePruned := !s.Diverged.needsReplica(now) // the earlier logs depend on the new ones
	retained, err := s.beginLogs(request.Crash, s.disksAtRisk(local, request), mayBePruned)
	if retained != nil {
		err = s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = retained })
	}
	if err != nil {
		s.warn("disks-kept", fmt.Sprintf("the replica of %s follows its crashed owner without saving the blocks that differ: %v", s.guest.Name(), err))
	}
}

// beginLogs creates the logs of a replica's disks, and closes the replica. It returns the new LocalState.Retained, or nil if
// there is nothing to save.
func (s *Secondary) beginLogs(number uint64, disks []records.DiskSize, mayBePruned bool) (*records.DivergedBlockLog, error) {
	dir := s.divergedDir(number)
	if len(disks) == 0 || !hasOnlyEmptyLogs(dir) {
		return nil, nil
	}

	err := durable.FileSystem{}.MakeDir(dir)
	s.Diverged.noteAddition()
	if mayBePruned {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, inSyncMarker), nil, 0o600))
	}
	for _, d := range disks {
		err = errors.Join(err, undo.CreateDivergedBlockLog(durable.FileSystem{}, filepath.Join(dir, d.Name+divergedSuffix), d.Size))
	}
	if err != nil {
		return nil, fmt.Errorf("keep the blocks that the resync overwrites: %w", err)
	}

	s.closeLocked()
	retained := &records.DivergedBlockLog{Epoch: number}
	previous := s.guest.State().LocalState().Retained
	if previous != nil && !s.isFromEarlierBoot(*previous) {
		retained.Previous = previous
	} else {
		s.Diverged.reportRetentionEnded(previous, "this host has rebooted")
	}
	return retained, nil
}

// isOfCrash reports whether retainAfterCrash has begun the logs with this number, and no alteration has overtaken their resync.
func (s *DivergedStore) isOfCrash(number uint64) bool {
	marker, err := os.ReadFile(filepath.Join(s.divergedDir(number), inSyncMarker))
	return number >= ledger.FirstAlteration && err == nil && len(marker) == 0
}

// noteAlteredOwner protects a former owner's disks whose resync an alteration has overtaken.
func (s *DivergedStore) noteAlteredOwner(retained *records.DivergedBlockLog) error {
	list, err := s.List()
	for _, k := range list {
		if k.Superseded || k.ReplicaComplete && retained != nil && retained.Epoch == k.Epoch && !retained.Resynced {
			err = errors.Join(err, markOwnerAltered(k.Path))
		}
	}
	return err
}

// markOwnerAltered syncs the marker, because an empty one would let the disks be pruned.
func markOwnerAltered(dir string) error {
	marker, err := os.OpenFile(filepath.Join(dir, inSyncMarker), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = marker.WriteString(alteredText)
	return errors.Join(err, marker.Sync(), marker.Close())
}

// alterationTimeout keeps one guest's hanging storage from holding up the other guests' new replicas.
const alterationTimeout = 10 * time.Second

// findAlteration returns the last alteration, which may be an edit that no start or resync has noticed yet.
func (s *localImages) findAlteration(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, alterationTimeout)
	defer cancel()
	return disk.WithinDeadline(ctx, "the images of "+s.guest.Name(), func() (uint64, error) {
		if !s.guest.IsRunning() {
			s.guest.Ledger().InvalidateModifiedImages()
		}
		return s.guest.Ledger().LastAlteration(), nil
	})
}

// AnnounceAlteration precedes a change of pair, after which no resync would tell the present partner of an alteration.
func (s *localImages) AnnounceAlteration(ctx context.Context) error {
	if s.guest.State().Record().OwnProtection().Level == specs.ProtectNone {
		return nil
	}
	return s.AnnounceAlterationBeforeRelease(ctx)
}

// AnnounceAlterationBeforeRelease makes the partner keep its copy as diverged disks, if that has missed an alteration.
func (s *localImages) AnnounceAlterationBeforeRelease(ctx context.Context) error {
	now := s.guest.State()
	alteration, err := s.findAlteration(ctx)
	if alteration == 0 {
		return err
	}
	altered := records.AlteredSeat{Seat: now.Seat(), Epoch: now.Epoch(), Partner: now.Partner(), Alteration: alteration}
	return s.guest.UpdateRecord(func(r *records.Guest) { r.AddAlteredSeat(altered) })
}

// missedAlteration returns the last alteration before the end of the seat from which this node has its disks, or 0.
func (s *Secondary) missedAlteration() uint64 {
	now := s.guest.State()
	local := now.LocalState()
	for _, altered := range slices.Backward(now.Record().AlteredSeats) {
		wasReplica := local.Prepared != 0 && local.Prepared <= altered.Epoch && altered.Seat == local.Seat // a pair's seat never ends
		wasOwner := local.Epoch != 0 && altered.Epoch > local.Epoch
		if altered.Partner == s.guest.NodeName() && (wasReplica || wasOwner) {
			return altered.Alteration
		}
	}
	return 0
}

// disksAtRisk returns this node's images whose content a resync would overwrite without saving it.
func (s *Secondary) disksAtRisk(local records.LocalState, request records.OpenReplicaRequest) (disks []records.DiskSize) {
	hasFailedOver := local.Epoch != 0 && s.reusableSwitchoverPoint(local, request) == nil && !s.areLeftDisksSuperseded(local, request)
	if hasFailedOver || local.Retained != nil && !local.Retained.Resynced || local.Seed || !local.HasDisks() {
		return nil
	}
	wanted := slices.Clone(request.Disks)
	for _, d := range local.Disks { // an earlier log needs this one to reach a disk that the same request removes
		if !hasDisk(wanted, d.Name) && s.Diverged.blockLog(local, d.Name) != "" && s.Diverged.leadsToUnreplicatedWrites(local.Retained) {
			wanted = append(wanted, d)
		}
	}
	for _, d := range wanted {
		if size, ok := imageSize(s.replicaImage(d.Name)); ok && size > 0 {
			disks = append(disks, records.DiskSize{Name: d.Name, Size: size})
		}
	}
	return disks
}

// hasSavedAlteration reports whether a log, or one that depends on it, has blocks that an alteration has overwritten.
func (s *DivergedStore) hasSavedAlteration(r *records.DivergedBlockLog) bool {
	if r == nil {
		return false
	}
	dir := s.divergedDir(r.Epoch)
	marker, _ := os.ReadFile(filepath.Join(dir, inSyncMarker))
	isOfAlteration := r.Epoch >= ledger.FirstAlteration && !s.isOfCrash(r.Epoch)
	return (isOfAlteration && !hasOnlyEmptyLogs(dir)) || string(marker) == alteredText || s.hasSavedAlteration(r.Previous)
}

// hasOnlyEmptyLogs reports whether a directory of diverged disks is missing or holds no data.
func hasOnlyEmptyLogs(dir string) bool {
	entries, err := os.ReadDir(dir)
	return errors.Is(err, os.ErrNotExist) || err == nil && !slices.ContainsFunc(entries, func(entry os.DirEntry) bool {
		return !undo.IsDivergedBlockLogEmpty(filepath.Join(dir, entry.Name()))
	})
}

// finishAlteration follows the resync of an alteration. If that has overwritten nothing, as after a chmod, nothing is retained.
func (s *DivergedStore) finishAlteration(r records.DivergedBlockLog) error {
	defer s.host.Peers.TriggerSync()
	name, number := s.guest.Name(), r.Epoch
	if !hasOnlyEmptyLogs(s.divergedDir(number)) {
		severity, followed := events.Warning, "disks that changed outside of replication"
		if s.isOfCrash(number) {
			severity, followed = events.Info, "the disks of a host that had crashed"
		}

		s.host.Journal.Record(severity, "replica-overwritten", name, fmt.Sprintf("the replica of %s has followed %s; "+
			"`vmctl vm diverged %s --export %d` on node %s recovers its previous content", name, followed, name, number, s.guest.NodeName()))
		return nil
	}
	if r.Previous != nil { // it is exact only while the logging continues
		return nil
	}
	if err := s.dropLog(number); err != nil {
		return err
	}
	return os.RemoveAll(s.divergedDir(number))
}
