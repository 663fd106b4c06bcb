package replication

import (
	"cmp"
	"context"
	"encoding/json"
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
	"vmctl/node/task"
	"vmctl/store/durable"
	"vmctl/vm/disk"
)

// Diverged disks are a guest's disks as this node last wrote them before the partner took over. They
// are kept in one directory per ownership epoch, with these names:
//   - divergedDirPrefix starts the name of such a directory.
//   - removedSuffix marks a directory whose removal has begun.
//   - inSyncMarker is a file that is present if the new owner had every acknowledged write. It contains supersededText if
//     that owner has all that the disks contain, and alteredText if its images were altered afterwards.
//   - modifiedBaseMarker is a file that is present if another program has modified the replica to which the logs apply.
//   - relocatedInfix is part of the name of a link to a disk that is stored elsewhere.
const (
	divergedDirPrefix = "kept-epoch-"
	removedSuffix     = ".removed"
	inSyncMarker      = ".whole"
	supersededText    = "superseded\n"
	alteredText       = "altered\n"
	relocatedInfix    = ".moved."

	modifiedBaseMarker = ".modified-base"
)

// DivergedStore lists, retains, exports and removes a guest's diverged disks on this node.
type DivergedStore struct {
	localGuest
	replicaMu *sync.Mutex   // the Secondary's
	ages      retentionAges // belongs to Prune
	lastKnown atomic.Value  // the last result of LastKnown
	copyMu    task.Mutex    // held while images are built from the logs

	generation atomic.Uint64 // see noteAddition
	lastEmpty  atomic.Pointer[emptyListing]
}

// emptyListing describes a listing that has found no diverged disks.
type emptyListing struct {
	generation   uint64
	began        time.Time
	wasBystander bool
}

// noteAddition must follow the creation of a directory of diverged disks. It outdates all earlier listings.
func (s *DivergedStore) noteAddition() { s.generation.Add(1) }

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
		if k.Blocks {
			k.Inexact = retained.ChainTo(epoch) == nil
		} else {
			k.Inexact = !disk.IsMissing(filepath.Join(k.Path, modifiedBaseMarker))
		}
		list = append(list, k)
	}
	slices.SortFunc(list, func(a, b records.DivergedDisks) int { return cmp.Compare(b.Epoch, a.Epoch) })
	return list, nil
}

// listTimeout limits DivergedStore.LastKnown.
const listTimeout = 2 * time.Second

// LastKnown is like DivergedStore.List, but returns the previous list if the storage hangs.
// The node's status and its exchanges with other nodes must not wait for a dead mount.
func (s *DivergedStore) LastKnown() ([]records.DivergedDisks, error) { return s.listUnlessEmpty(0) }

// Advertised is like LastKnown, but cheap enough for every exchange with another node. It may be late only
// with diverged disks that a user has put there.
func (s *DivergedStore) Advertised() ([]records.DivergedDisks, error) {
	return s.listUnlessEmpty(advertisedMaxAge)
}

// advertisedMaxAge is less than the time between two periodic exchanges.
const advertisedMaxAge = 10 * time.Second

// listUnlessEmpty relies on an empty listing for maxAge. A bystander's disks cannot diverge, so its listing does not age.
func (s *DivergedStore) listUnlessEmpty(maxAge time.Duration) ([]records.DivergedDisks, error) {
	listing := &emptyListing{generation: s.generation.Load(), began: time.Now(), wasBystander: s.guest.IsBystander()}
	if last := s.lastEmpty.Load(); last != nil && last.generation == listing.generation {
		if (last.wasBystander && listing.wasBystander) || time.Since(last.began) < maxAge {
			return nil, nil
		}
	}

	ctx, cancel := context.WithTimeout(context.Background(), listTimeout)
	defer cancel()
	list, err := disk.WithinDeadline(ctx, filepath.Join(s.guest.Layout.State, divergedDirPrefix), s.List)
	if errors.Is(err, disk.ErrNoAnswer) {
		list, _ = s.lastKnown.Load().([]records.DivergedDisks)
		return slices.Clone(list), nil
	}
	s.lastKnown.Store(slices.Clone(list))
	if err != nil || len(list) > 0 {
		listing = nil
	}
	s.lastEmpty.Store(listing)
	return list, err
}

// statDiverged fills in k from its directory. k.Since becomes the directory's ctime, which is when
// the disks were set aside.
func statDiverged(k *records.DivergedDisks) error {
	marker, err := os.ReadFile(filepath.Join(k.Path, inSyncMarker))
	k.ReplicaComplete, k.Superseded, k.OwnerAltered = err == nil, string(marker) == supersededText, string(marker) == alteredText
	return filepath.WalkDir(k.Path, func(path string, _ fs.DirEntry, err error) error {
		var stat syscall.Stat_t
		if err == nil {
			err = syscall.Lstat(path, &stat)
		}
		if errors.Is(err, fs.ErrNotExist) && path != k.Path { // a log that a whole image has just replaced
			return nil
		}
		if err != nil {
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

// Remove deletes diverged disks, after logging an event that includes reason. If the
// agent stops halfway, DivergedStore.FinishRemovals completes the removal.
func (s *DivergedStore) Remove(diverged records.DivergedDisks, reason string) error {
	name := s.guest.Name()
	text := fmt.Sprintf("removed the diverged disks of %s, epoch %d, which were retained in %s since %s (%d MiB): %s",
		name, diverged.Epoch, diverged.Path, diverged.Since.Format(time.DateTime), diverged.Bytes>>20, reason)
	severity := events.Warning
	if diverged.Superseded {
		severity = events.Info
	}
	s.host.Journal.Record(severity, "kept-removed", name, text)
	s.host.Journal.Flush()
	if s.guest.State().LocalState().Retained.ChainTo(diverged.Epoch) != nil {
		if err := s.stopRetaining(diverged.Epoch); err != nil {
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

func (s *DivergedStore) stopRetaining(epoch uint64) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	return s.dropLog(epoch)
}

func (s *DivergedStore) dropLog(epoch uint64) error {
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Retained = p.Retained.After(epoch) }); err != nil {
		return err
	}
	if replica := s.guest.State().Replica(); replica != nil && s.guest.State().LocalState().Retained == nil {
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

// DivergedDiskRetentionPolicy decides which diverged disks may be pruned. Each removal is logged as
// an event first.
type DivergedDiskRetentionPolicy struct {
	// KeepNewest is how many of a guest's newest sets of diverged disks, one per epoch, are always
	// retained, counted across the guest's pair. A negative value retains all.
	KeepNewest int
	// MinAge is the time for which the user wants older sets retained. If it is 0, a set whose failover
	// has lost no more than the protection level allows is removed at once, and any other set never.
	MinAge time.Duration
}

// removable returns the entries of list that may be pruned. onPeer lists the partner's diverged
// disks. ages says, by epoch, for how long each entry has been retained.
func (p DivergedDiskRetentionPolicy) removable(list, onPeer []records.DivergedDisks, ages map[uint64]time.Duration) (expired []records.DivergedDisks) {
	for _, k := range list {
		newer := 0
		for _, other := range slices.Concat(list, onPeer) {
			if other.Epoch > k.Epoch && !other.Superseded && other.IsOfReplica() == k.IsOfReplica() {
				newer++
			}
		}
		isOld := newer >= p.KeepNewest && (p.MinAge == 0 && k.ReplicaComplete && !k.OwnerAltered || p.MinAge > 0 && ages[k.Epoch] > p.MinAge)
		if p.KeepNewest >= 0 && (isOld || k.Superseded) {
			expired = append(expired, k)
		}
	}
	return expired
}

// Prune removes the diverged disks that the policy allows, but only if isInSync reports
// that the guest's replica is in sync. Until then the diverged disks may be the only other copy.
// Calls must not overlap.
func (s *DivergedStore) Prune(policy DivergedDiskRetentionPolicy, onPeer []records.DivergedDisks, isInSync func() bool) {
	list, err := s.List()
	if err != nil {
		s.guest.Log.Warn("cannot read the diverged disks", "error", err)
		return
	}
	if policy.MinAge > 0 {
		if err := s.ages.advance(filepath.Join(s.guest.Layout.State, divergedAgesFile), list); err != nil {
			s.guest.Log.Warn("cannot store the age of the diverged disks; they may be retained for longer", "error", err)
		}
	}
	expired := policy.removable(list, onPeer, s.ages.byEpoch)
	if len(expired) == 0 || !isInSync() {
		return
	}
	why := fmt.Sprintf("the replica is complete, the newest %d copies are kept, and these disks are older than %v", policy.KeepNewest, policy.MinAge)
	if policy.MinAge == 0 {
		why = fmt.Sprintf("the replica is complete, the newest %d copies are kept, and the failover lost no more than the protection level allows",
			policy.KeepNewest)
	}
	for _, k := range expired {
		reason := why
		if k.Superseded {
			reason = "the replica is complete, and the switchover has kept all their writes"
		}
		if err := s.Remove(k, reason); err != nil {
			s.host.Journal.Record(events.Warning, "kept-stays", s.guest.Name(), err.Error())
		}
	}
	s.host.Peers.TriggerSync()
}

const (
	divergedAgesFile = "kept-ages.json"
	// agesStoreInterval is how much of the ages a restart of the agent can forget.
	agesStoreInterval = 10 * time.Minute
)

// retentionAges counts for how long agents have run while each set of diverged disks existed. It uses the monotonic
// clock: by the wall clock, disks that were set aside after a power cut had reset the clock would look decades old.
type retentionAges struct {
	byEpoch             map[uint64]time.Duration
	countedAt, storedAt time.Time
}

// advance adds the time since its last call to the sets in list, and forgets all others.
func (a *retentionAges) advance(path string, list []records.DivergedDisks) error {
	now := time.Now()
	if a.countedAt.IsZero() {
		a.countedAt, a.storedAt = now, now
		if data, err := os.ReadFile(path); err != nil || json.Unmarshal(data, &a.byEpoch) != nil {
			a.byEpoch = nil // counting anew only retains the disks for longer
		}
	}
	ages := map[uint64]time.Duration{}
	for _, k := range list {
		if age, isKnown := a.byEpoch[k.Epoch]; isKnown {
			ages[k.Epoch] = age + now.Sub(a.countedAt)
		} else {
			ages[k.Epoch] = 0
		}
	}
	if a.byEpoch, a.countedAt = ages, now; len(ages) == 0 || now.Sub(a.storedAt) < agesStoreInterval {
		return nil
	}
	a.storedAt = now
	return durable.FileSystem{}.WriteJSON(path, ages)
}

// removeDir deletes a directory of diverged disks. It deletes the targets of its links
// first.
func (s *DivergedStore) removeDir(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, entry := range entries {
		link := filepath.Join(dir, entry.Name())
		if !isRelocatedLink(link) {
			continue
		}
		path, linkErr := os.Readlink(link)
		if linkErr == nil {
			linkErr = s.guest.DeleteDiskFile(path)
		}
		err = errors.Join(err, linkErr)
	}
	if err != nil {
		return err
	}
	return os.RemoveAll(dir)
}
