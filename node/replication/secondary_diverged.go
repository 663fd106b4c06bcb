package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/disk"
)

// Diverged disks are a guest's disks as this node last wrote them before the peer took over. They
// are kept in one directory per ownership epoch, with these names:
//   - divergedDirPrefix starts the name of such a directory.
//   - removedSuffix marks a directory whose removal has begun.
//   - inSyncMarker is a file that is present if the new owner had every acknowledged write.
//   - relocatedInfix is part of the name of a link to a disk that is stored elsewhere.
const (
	divergedDirPrefix = "kept-epoch-"
	removedSuffix     = ".removed"
	inSyncMarker      = ".whole"
	relocatedInfix    = ".moved."
)

// DivergedStore lists, retains, exports and removes a guest's diverged disks on this node.
type DivergedStore struct {
	localGuest
	replicaMu    *sync.Mutex   // the Secondary's
	ages         retentionAges // belongs to Prune
	lastKnown    atomic.Value  // the last result of LastKnown
	isKnownEmpty atomic.Bool   // that result was empty, and this node was a bystander
}

// List returns the guest's diverged disks on this node, newest epoch first.
func (s *DivergedStore) List() ([]records.DivergedDisks, error) {
	entries, err := os.ReadDir(s.guest.Layout.State)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list the diverged disks: %w", err)
	}
	var list []records.DivergedDisks
	for _, entry := range entries {
		number, ok := strings.CutPrefix(entry.Name(), divergedDirPrefix)
		epoch, err := strconv.ParseUint(number, 10, 64)
		if !ok || err != nil || !entry.IsDir() {
			continue
		}
		k := records.DivergedDisks{Epoch: epoch, Path: filepath.Join(s.guest.Layout.State, entry.Name())}
		if err := statDiverged(&k); err != nil {
			return nil, fmt.Errorf("read the diverged disks: %w", err)
		}
		retained := s.guest.State().LocalState().Retained
		k.Inexact = k.Blocks && (retained == nil || retained.Epoch != epoch)
		list = append(list, k)
	}
	slices.SortFunc(list, func(a, b records.DivergedDisks) int { return cmp.Compare(b.Epoch, a.Epoch) })
	return list, nil
}

// listTimeout limits DivergedStore.LastKnown.
const listTimeout = 2 * time.Second

// LastKnown is like DivergedStore.List, but returns the previous list if the storage hangs.
// The node's status and its exchanges with the peer must not wait for a dead mount.
func (s *DivergedStore) LastKnown() ([]records.DivergedDisks, error) {
	isBystander := s.guest.IsBystander() // its disks cannot diverge, so an empty list stays empty
	if isBystander && s.isKnownEmpty.Load() {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), listTimeout)
	defer cancel()
	list, err := disk.WithinDeadline(ctx, filepath.Join(s.guest.Layout.State, divergedDirPrefix), s.List)
	if errors.Is(err, disk.ErrNoAnswer) {
		list, _ = s.lastKnown.Load().([]records.DivergedDisks)
		return slices.Clone(list), nil
	}
	s.lastKnown.Store(slices.Clone(list))
	s.isKnownEmpty.Store(isBystander && err == nil && len(list) == 0)
	return list, err
}

// statDiverged fills in k from its directory. k.Since becomes the directory's ctime, which is when
// the disks were set aside.
func statDiverged(k *records.DivergedDisks) error {
	_, err := os.Lstat(filepath.Join(k.Path, inSyncMarker))
	k.ReplicaComplete = err == nil
	return filepath.WalkDir(k.Path, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		var stat syscall.Stat_t
		if err := syscall.Lstat(path, &stat); err != nil {
			return err
		}
		if isRelocatedLink(path) && syscall.Stat(path, &stat) != nil {
			return nil // the target's file system is not mounted
		}
		if target := linkTarget(path); disk.IsThinVolume(target) {
			allocated, _ := disk.AllocatedBytes(target)
			k.Bytes += allocated
		}
		k.Bytes, k.Blocks = k.Bytes+stat.Blocks*512, k.Blocks || strings.HasSuffix(path, divergedSuffix)
		if path == k.Path {
			k.Since = time.Unix(stat.Ctim.Unix())
		}
		return nil
	})
}

// clearForReplica makes room for a new replica. It deletes the old replica's state. If the guest
// last ran on this node, it also sets the disks aside as diverged, because they may hold writes
// that exist nowhere else. The disks listed in reused stay in place and become the replica. After a
// planned switchover (switchedOver), all disks do.
func (s *Secondary) clearForReplica(place records.LocalState, request records.OpenReplicaRequest, switchedOver bool, reused []records.DiskSize) error {
	s.closeLocked()
	if err := s.RemoveReplica(); err != nil {
		return err
	}
	for _, d := range request.Disks {
		if err := checkpoint.DiscardUndoLogs(s.undoBase(d.Name)); err != nil {
			return err
		}
	}
	if place.Epoch == 0 || switchedOver {
		return nil
	}
	disks, name, dir := s.guest.Layout.DisksDir(), s.guest.Name(), s.divergedDir(place.Epoch)
	if entries, _ := os.ReadDir(disks); len(entries)+len(place.Relocated)+len(reused) == 0 && s.guest.Spec().HasSharedDisks() { // shared disks do not diverge
		return nil
	}
	if _, err := os.Stat(disks); errors.Is(err, os.ErrNotExist) && len(reused) == 0 {
		if disk.IsMissing(dir) {
			return nil
		}
		return disk.SyncDirectory(s.guest.Layout.State) // an interrupted attempt may have renamed the directory without syncing
	}
	if err := errors.Join(os.MkdirAll(disks, 0o700), s.linkRelocated(notReused(place.Relocated, reused))); err != nil {
		return fmt.Errorf("keep the former owner's disks: %w", err)
	}
	if s.guest.FailoverKeptAllWrites(place.Epoch) {
		if err := os.WriteFile(filepath.Join(disks, inSyncMarker), nil, 0o600); err != nil {
			return fmt.Errorf("keep the former owner's disks: %w", err)
		}
	}
	var err error
	if len(reused) == 0 && disk.IsMissing(dir) {
		err = disk.DurableRenameNoReplace(disks, dir)
	} else {
		err = s.Diverged.preserveInPlace(dir, reused)
	}
	if err != nil {
		return fmt.Errorf("keep the former owner's disks: %w", err)
	}
	text := fmt.Sprintf("retained the diverged disks of %s, epoch %d, in %s: they may contain writes that the new owner never received", name, place.Epoch, dir)
	if len(reused) > 0 {
		text += fmt.Sprintf(". Only the blocks that differ from the replica are retained: `vmctl vm diverged %s --export %d` on this node gives exact images until the guest runs here again", name, place.Epoch)
	}
	s.host.Journal.Record(events.Warning, "disks-kept", name, text)
	s.host.Peers.TriggerSync() // the peer lists diverged disks too
	return nil
}

func notReused(moved []records.RelocatedDisk, reused []records.DiskSize) []records.RelocatedDisk {
	return slices.DeleteFunc(slices.Clone(moved), func(d records.RelocatedDisk) bool { return hasDisk(reused, d.Name) })
}

// Remove deletes diverged disks, after logging an event that includes reason. If the
// agent stops halfway, DivergedStore.FinishRemovals completes the removal.
func (s *DivergedStore) Remove(diverged records.DivergedDisks, reason string) error {
	name := s.guest.Name()
	s.host.Journal.Record(events.Warning, "kept-removed", name, fmt.Sprintf("removed the diverged disks of %s, epoch %d, which were retained in %s since %s (%d MiB): %s",
		name, diverged.Epoch, diverged.Path, diverged.Since.Format(time.DateTime), diverged.Bytes>>20, reason))
	s.host.Journal.Flush()
	if now := s.guest.State(); now.LocalState().Retained != nil && now.LocalState().Retained.Epoch == diverged.Epoch {
		if err := s.stopRetaining(); err != nil {
			return fmt.Errorf("remove the diverged disks: %w", err)
		}
	}
	tombstone := diverged.Path + removedSuffix
	if err := os.Rename(diverged.Path, tombstone); err != nil {
		return fmt.Errorf("remove the diverged disks: %w", err)
	}
	if err := s.removeDir(tombstone); err != nil {
		return fmt.Errorf("remove the diverged disks: %w", err)
	}
	return nil
}

func (s *DivergedStore) stopRetaining() error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = nil }); err != nil {
		return err
	}
	if replica := s.guest.State().Replica(); replica != nil {
		replica.StopLoggingDivergedBlocks()
	}
	return nil
}

// FinishRemovals completes interrupted removals of diverged disks.
func (s *DivergedStore) FinishRemovals() {
	leftovers, err := filepath.Glob(filepath.Join(s.guest.Layout.State, divergedDirPrefix+"*"+removedSuffix))
	for _, path := range leftovers {
		err = errors.Join(err, s.removeDir(path))
	}
	if err != nil {
		s.guest.Log.Warn("cannot delete the files of removed disks", "error", err)
	}
}
