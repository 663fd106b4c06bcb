package replication

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
	"vmctl/node/state"
	"vmctl/store/durable"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// After a failover, the former owner's raw disks become the new replica in place, although they may
// hold writes that the new owner never received. Before the resync or a later write overwrites a
// block, its old content is saved in the log, so that the replica and the log together can
// reproduce the old disk. Logging ends when the guest runs here again or the log reaches its size
// limit. A log with the only copy of acknowledged writes has no fixed limit. It ends when MakeWhole replaces it, or
// when it has those writes and space runs short.

// divergedSuffix ends the name of a log of diverged blocks.
const divergedSuffix = ".diverged"

func (s *localGuest) divergedDir(epoch uint64) string {
	return filepath.Join(s.guest.Layout.State, fmt.Sprintf("%s%d", divergedDirPrefix, epoch))
}

// reusableDisks returns the former owner's disks that can become the replica in place.
func (s *Secondary) reusableDisks(local records.LocalState, request records.OpenReplicaRequest) (disks []records.DiskSize) {
	for _, d := range request.Disks {
		size, ok := imageSize(s.replicaImage(d.Name))
		if !ok || size == 0 || size > d.Size || size < d.Size && disk.IsHostDevice(s.replicaImage(d.Name)) {
			continue
		}
		if d.Size = size; s.isUsableAsReplica(d, local.Replica) {
			disks = append(disks, d)
		}
	}
	return disks
}

// distrustUserFiles forces a full resync if a file that the user supplied (path=) is about to
// become the replica. The user may have changed that file from another system while this host was
// down, and the ledger has no record of the file's inode and ctime that would reveal it.
func (s *Secondary) distrustUserFiles(local records.LocalState, reused []records.DiskSize) error {
	for _, d := range reused {
		if _, isUserFile := local.UserSuppliedDiskFile(d.Name); isUserFile {
			return s.guest.Ledger().Invalidate(fmt.Sprintf("disk %s is a path= file that was not sealed when the guest left", d.Name))
		}
	}
	return nil
}

// preserveInPlace sets a former owner's disks aside in dir. The disks in reused stay where they
// are, to become the replica; for each of them it creates an empty log in dir, which will receive
// the overwritten blocks. All other files are moved into dir. It is idempotent.
func (s *DivergedStore) preserveInPlace(dir string, reused []records.DiskSize) error {
	if err := (durable.FileSystem{}).MakeDir(dir); err != nil {
		return err
	}
	entries, err := os.ReadDir(s.guest.Layout.DisksDir())
	if err != nil {
		return err
	}
	for _, entry := range entries {
		path := filepath.Join(s.guest.Layout.DisksDir(), entry.Name())
		if slices.ContainsFunc(reused, func(d records.DiskSize) bool { return s.replicaDisk(d.Name) == path }) {
			continue
		}
		if err := moveToDiverged(path, filepath.Join(dir, entry.Name())); err != nil {
			return err
		}
	}
	// Remove the empty block logs that an interrupted attempt left. If a log's disk is not reused
	// this time, the log would save blocks of the new replica as if they were the old disk's.
	logs, _ := filepath.Glob(filepath.Join(dir, "*"+divergedSuffix))
	for _, log := range logs {
		if err := os.Remove(log); err != nil {
			return err
		}
	}
	for _, d := range reused {
		// An interrupted attempt may have put a symbolic link to this disk into dir. Remove the
		// link, because deleting dir also deletes the link's target, which is now the replica.
		if link := filepath.Join(dir, d.Name+relocatedInfix+specs.FormatRaw); linkTarget(link) == s.replicaDisk(d.Name) {
			if err := os.Remove(link); err != nil {
				return err
			}
		}
		if err := undo.CreateDivergedBlockLog(durable.FileSystem{}, filepath.Join(dir, d.Name+divergedSuffix), d.Size); err != nil {
			return err
		}
	}
	return disk.SyncDirectory(s.guest.Layout.DisksDir())
}

// moveToDiverged moves a file into a directory of diverged disks. The marker file and the symbolic
// links are created anew by every attempt, so if an interrupted attempt has already moved the same
// one, moveToDiverged just deletes the duplicate.
func moveToDiverged(from, to string) error {
	err := disk.DurableRenameNoReplace(from, to)
	sameLink := linkTarget(from) != "" && linkTarget(from) == linkTarget(to)
	if errors.Is(err, os.ErrExist) && (sameLink || filepath.Base(from) == inSyncMarker) {
		return os.Remove(from)
	}
	return err
}

// linkTarget returns the target of a symbolic link, or "" if path is not a link.
func linkTarget(path string) string {
	target, _ := os.Readlink(path)
	return target
}

// blockLog returns the path of the log that retains the old content of a replica's disk, or "".
func (s *DivergedStore) blockLog(local records.LocalState, name string) string {
	if local.Retained == nil {
		return ""
	}
	path := filepath.Join(s.divergedDir(local.Retained.Epoch), name+divergedSuffix)
	if disk.IsMissing(path) {
		return ""
	}
	return path
}

// hasUnreplicatedWrites reports whether the diverged disks of an epoch may contain acknowledged
// writes that the new owner never received. For an alteration, that matters only until all differing blocks are in the logs.
func (s *DivergedStore) hasUnreplicatedWrites(epoch uint64) bool {
	marker, err := os.ReadFile(filepath.Join(s.divergedDir(epoch), inSyncMarker))
	if retained := s.guest.State().LocalState().Retained; epoch >= ledger.FirstAlteration || string(marker) == alteredText {
		return retained != nil && retained.Epoch == epoch && !retained.Resynced && !s.isOfCrash(epoch)
	}
	return err != nil
}

// leadsToUnreplicatedWrites is hasUnreplicatedWrites for a log and all that depend on it.
func (s *DivergedStore) leadsToUnreplicatedWrites(r *records.DivergedBlockLog) bool {
	return r != nil && (s.hasUnreplicatedWrites(r.Epoch) || s.leadsToUnreplicatedWrites(r.Previous))
}

// hasUnreplicatedWritesAfterResync is leadsToUnreplicatedWrites for a log whose end of resync is about to be stored.
func (s *DivergedStore) hasUnreplicatedWritesAfterResync(r records.DivergedBlockLog) bool {
	isOfFailover := r.Epoch < ledger.FirstAlteration && disk.IsMissing(filepath.Join(s.divergedDir(r.Epoch), inSyncMarker))
	return isOfFailover || s.leadsToUnreplicatedWrites(r.Previous)
}

// retentionLimit returns the size at which a log of diverged blocks stops recording. It returns 0,
// meaning no limit and a sync of each block, until the resync has completed, and for the only copy of acknowledged writes.
func (s *DivergedStore) retentionLimit(r records.DivergedBlockLog) int64 {
	if !r.Resynced || r.BootID == "" || s.leadsToUnreplicatedWrites(&r) {
		return 0
	}
	return r.Diverged + laterBlocksAllowance
}

// laterBlocksAllowance is how much a log may grow after the resync. Those blocks only keep an export exact.
const laterBlocksAllowance = int64(specs.GiB)

// isExpendable reports whether a log of this size has used up its allowance.
func (s *DivergedStore) isExpendable(size int64) bool {
	r := s.guest.State().LocalState().Retained
	return r == nil || (r.Resynced && size > r.Diverged+laterBlocksAllowance)
}

// retention returns the settings with which the replica retains the old content of its disks, or
// nil if it retains nothing.
func (s *DivergedStore) retention(local records.LocalState) *checkpoint.DivergedBlockLogConfig {
	if local.Retained == nil {
		return nil
	}
	r := *local.Retained
	return &checkpoint.DivergedBlockLogConfig{
		LogPath: func(name string) string {
			if rescued := filepath.Join(s.divergedDir(r.Epoch), name+"."+specs.FormatRaw); !disk.IsMissing(rescued) {
				return "" // rescueDiverged has moved the old image aside, so the new replica's blocks must not be logged
			}
			return s.blockLog(local, name)
		},
		Limit:        func() int64 { return s.retentionLimit(r) },
		IsExpendable: s.isExpendable,
		OnFirstResyncDone: func(bytes int64) error {
			if r.Resynced {
				return nil
			}

			r.Resynced, r.Diverged = true, bytes
			if !s.hasUnreplicatedWritesAfterResync(r) {
				r.BootID = s.guest.Boot.ID()
			}
			isCurrent := false
			err := s.guest.UpdateLocalState(func(p *records.LocalState) {
				if isCurrent = p.Retained != nil && p.Retained.Epoch == r.Epoch; isCurrent {
					r.Previous = p.Retained.Previous // a user may have removed it
					p.Retained = new(r)
				}
			})
			if err != nil || !isCurrent || r.Epoch < ledger.FirstAlteration {
				return err
			}
			return s.finishAlteration(r)
		},
		OnLogFailure: func(why error) error {
			now := s.guest.State().LocalState().Retained
			if now != nil && !now.Resynced && s.hasUnreplicatedWrites(now.Epoch) { // only the image has some of those writes
				return fmt.Errorf("keep the diverged blocks of epoch %d: %w; free space on this node, "+
					"or remove them with `vmctl vm diverged %s --rm %d`", now.Epoch, why, s.guest.Name(), now.Epoch)
			}
			return s.endRetention(events.JoinLines(why.Error()))
		},
	}
}

// checkRetention stops the logging of diverged blocks if a reboot of this host may have lost the
// tail of the logs.
func (s *DivergedStore) checkRetention(local records.LocalState, rep *checkpoint.Replica) error {
	if local.Retained == nil || !s.isFromEarlierBoot(*local.Retained) {
		return nil
	}
	if content := rep.DiskConsistency(); !content.Consistent || content.Crashed {
		rep.StopLoggingDivergedBlocks()
		return s.endRetention("this host lost power while the replica was written to")
	}
	r := *local.Retained
	r.BootID = s.guest.Boot.ID()
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = &r })
}

func (s *localGuest) isFromEarlierBoot(r records.DivergedBlockLog) bool {
	return r.Resynced && r.BootID != "" && r.BootID != s.guest.Boot.ID()
}

// endRetention records that the logs of diverged blocks no longer track writes to the replica.
func (s *DivergedStore) endRetention(why string) error {
	was := s.guest.State().LocalState().Retained
	if was == nil {
		return nil
	}
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = nil }); err != nil {
		return err
	}
	s.reportRetentionEnded(was, why)
	return nil
}

// noteModifiedBase records that the logs lack what another program has overwritten in the replica.
func (s *DivergedStore) noteModifiedBase() error {
	retained := s.guest.State().LocalState().Retained
	for r := retained; r != nil; r = r.Previous {
		dir := s.divergedDir(r.Epoch)
		logged, _ := loggedDisks(dir)
		if len(logged) == 0 {
			continue
		}

		err := errors.Join(os.WriteFile(filepath.Join(dir, modifiedBaseMarker), nil, 0o600), disk.SyncDirectory(dir))
		if err != nil {
			return fmt.Errorf("mark the diverged blocks of epoch %d as inexact: %w", r.Epoch, err)
		}
	}
	s.reportRetentionEnded(retained, "an image of the replica was modified outside of vmctl")
	return nil
}

func (s *DivergedStore) reportRetentionEnded(was *records.DivergedBlockLog, why string) {
	if was == nil {
		return
	}
	severity, name := events.Info, s.guest.Name()
	if s.leadsToUnreplicatedWrites(was) {
		severity = events.Warning
	}
	text := fmt.Sprintf("the diverged blocks of %s, epoch %d, no longer give an exact image of the old disks, because %s. The blocks are retained; "+
		"an export takes all other blocks from the current disks", name, was.Epoch, why)
	s.host.Journal.Record(severity, "kept-inexact", name, text)
	s.host.Peers.TriggerSync()
}

// rescueDiverged is called before a replica image is deleted or shrunk. That image, together with
// the log of its overwritten blocks, may be the only copy of the disk that this node had before a
// failover. If that disk has unreplicated writes, rescueDiverged moves the image aside and applies
// the log to it, which restores the old disk. Otherwise it just stops the logging, unless isWanted is set.
func (s *Secondary) rescueDiverged(name string, isWanted bool) error {
	local := s.guest.State().LocalState()
	log := s.Diverged.blockLog(local, name)
	if log == "" {
		return nil
	}
	image := strings.TrimSuffix(log, divergedSuffix) + "." + specs.FormatRaw
	_, isUserFile := local.UserSuppliedDiskFile(name)
	if disk.IsMissing(image) {
		removed := "the replica of disk " + name + " was removed"
		// Until the resync has moved them into the log, only the image has the writes that a failover has rolled back.
		hasUndoneWrites := !local.Retained.Resynced && s.guest.State().Record().KeptOf(local.Retained.Epoch) == records.KeptToCheckpoint
		if !isWanted && !s.Diverged.leadsToUnreplicatedWrites(local.Retained) && !hasUndoneWrites || isUserFile && !local.Retained.AwaitsAlteration() {
			return s.Diverged.endRetention(removed)
		}
		if why := s.guest.WhyHidden(s.replicaImage(name)); why != "" {
			return errors.New(why)
		}
		err := errors.New("a thin volume or a path= file cannot be set aside")
		if !isUserFile && !disk.IsThinVolume(s.replicaImage(name)) {
			err = disk.DurableRenameNoReplace(s.replicaImage(name), image)
		}
		switch {
		case err != nil && local.Retained.Resynced:
			return s.Diverged.endRetention(removed)
		case err != nil: // the resync is incomplete, so diverged blocks that it has not reached exist only in the image
			return fmt.Errorf("%w; export it with `vmctl vm diverged %s --export %d --to DIR` on this node, then remove it with --rm",
				err, s.guest.Name(), local.Retained.Epoch)
		}
		delete(s.opened, s.replicaDisk(name))
		defer s.host.Peers.TriggerSync()
		s.warn("disks-kept", fmt.Sprintf("disk %s of %s is retained in %s, because it may hold writes that no other copy has", name, s.guest.Name(), image))
	}
	file, err := os.OpenFile(image, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	blocks, err := undo.OpenDivergedBlockLog(log)
	if err != nil {
		return err
	}
	defer blocks.Close()
	if err := errors.Join(blocks.RestoreOldBlocks(file), file.Sync(), s.Diverged.discardIncompleteImage(filepath.Dir(log), name)); err != nil {
		return err
	}
	return os.Remove(log)
}

// rescueBeforeRemoval calls rescueDiverged for each replica image that is about to be deleted or
// shrunk. wanted lists the disks that the replica will have afterwards.
func (s *Secondary) rescueBeforeRemoval(wanted []records.DiskSize) error {
	// Once the whole replica is gone, this node has no disks on which an export could put the blocks.
	isLastBase := wanted == nil && s.Diverged.hasSavedAlteration(s.guest.State().LocalState().Retained)
	for _, d := range s.guest.State().LocalState().Disks {
		if slices.ContainsFunc(wanted, func(w records.DiskSize) bool { return w.Name == d.Name && w.Size >= d.Size }) {
			continue
		}
		if err := s.rescueDiverged(d.Name, isLastBase); err != nil {
			return fmt.Errorf("keep the old content of disk %s: %w", d.Name, err)
		}
	}
	return nil
}

// needsReplica reports whether the replica is the base of diverged blocks that hold the only
// copy of acknowledged writes.
func (s *DivergedStore) needsReplica(now state.State) bool {
	return s.leadsToUnreplicatedWrites(now.LocalState().Retained)
}
