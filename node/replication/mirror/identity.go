package mirror

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/store/durable"
)

// ReplicaStateFile is the file that stores a replica's identity, a random ID for the content of its
// disks. An unchanged ID tells the owner that only replication has modified the disks.
// RotateContentID replaces the ID, and so does OpenReplicaStateFile in two cases:
//   - The host has rebooted and the replica was not marked clean (see MarkClean), so applied writes
//     that the guest had not flushed may have been lost.
//   - An image was replaced by another file.
//
// The same file records whether the disks are consistent, which they are not during a resync, and
// whether an undo log preserves an earlier consistent content.
type ReplicaStateFile struct {
	path       string
	files      durable.FileSystem
	mu         sync.Mutex
	rec        identityRecord
	closed     bool // the file may have been opened again, so this value must not write it
	stale      bool // the file may differ from rec
	writeToken uint64
	// ledger, if set, records the images' change times whenever the replica is marked clean, to
	// detect later changes made outside vmctl.
	ledger *ledger.Ledger
}

type identityRecord struct {
	ID     []byte   `json:"id"`
	Boot   string   `json:"boot"`
	AtRest bool     `json:"rests"`
	Images []uint64 `json:"images"` // inodes

	Consistent    bool  `json:"whole,omitempty"` // the content is consistent
	CurrentUntil  int64 `json:"until,omitempty"` // last time the content was known to be current, in Unix ns
	PreResyncTime int64 `json:"held,omitempty"`  // time of the content preserved during a resync, in Unix ns; 0 if none

	// HonoursFlushes is set if the guest's flushes were honoured, so that a crash of the host leaves the content consistent.
	HonoursFlushes bool  `json:"ordered,omitempty"`
	SyncFailedAt   int64 `json:"lost,omitempty"` // time of a failed sync since the last stream began, in Unix ns

	crashed   bool  // see ReplicaConsistency.Crashed
	unflushed int64 // time of the consistent content if the host crashed with unflushed writes
}

// OpenReplicaStateFile opens the identity file of a replica at path. The file must not be open
// elsewhere. The other arguments are the host's current boot ID and the paths of the replica's disk
// images.
func OpenReplicaStateFile(files durable.FileSystem, path, bootID string, imagePaths []string) (*ReplicaStateFile, error) {
	i := &ReplicaStateFile{path: path, files: files}
	var inodes []uint64
	var written int64
	for _, image := range imagePaths {
		info, err := os.Stat(image)
		if err != nil {
			return nil, fmt.Errorf("open the identity of a replica: %w", err)
		}
		stat, _ := info.Sys().(*syscall.Stat_t)
		inodes = append(inodes, stat.Ino)
		written = max(written, info.ModTime().UnixNano())
	}
	raw, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(raw, &i.rec)
	}
	switch {
	case err != nil || len(i.rec.ID) == 0 || !slices.Equal(i.rec.Images, inodes):
		i.rec = identityRecord{ID: newID()}
	// The host crashed, so unflushed writes may be lost. The undo log of an unfinished resync
	// (PreResyncTime) is always synced and stays valid.
	case i.rec.Boot != bootID && !i.rec.AtRest:
		previous := i.rec
		i.rec = identityRecord{ID: newID(), PreResyncTime: previous.PreResyncTime, SyncFailedAt: previous.SyncFailedAt}
		if previous.Consistent && previous.HonoursFlushes {
			i.rec.Consistent, i.rec.HonoursFlushes, i.rec.crashed, i.rec.CurrentUntil = true, true, true, max(previous.CurrentUntil, written)
		} else if previous.Consistent {
			i.rec.unflushed = max(previous.CurrentUntil, written)
		}
	}
	// Do not write the file until MarkDirty, so that opening the replica and a failover work on a
	// full disk.
	i.rec.Boot, i.rec.Images, i.stale = bootID, inodes, true
	return i, nil
}

func newID() []byte {
	id := make([]byte, 16)
	_, _ = rand.Read(id) // never fails
	return id
}

// ContentID returns the random ID of the replica's disk content, or nil until MarkDirty has stored
// the ID.
func (i *ReplicaStateFile) ContentID() []byte {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.stale {
		return nil
	}
	return slices.Clone(i.rec.ID)
}

// RotateContentID gives the replica a new random ID, which tells the owner that the disks have
// changed in an unknown way. After an error, a restarted agent may still load the old ID.
func (i *ReplicaStateFile) RotateContentID() error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.rec.ID, i.rec.AtRest, i.rec.Consistent = newID(), false, false
	return i.writeOrRemove() // on a full disk this removes the file, and MarkDirty recreates it
}

// markWritesLost is like RotateContentID, after a failed sync. The kernel reports such a failure only once, so it
// is remembered until the next stream, whose owner has marked the replica outdated.
func (i *ReplicaStateFile) markWritesLost(at time.Time) error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	i.rec.SyncFailedAt = cmp.Or(i.rec.SyncFailedAt, at.UnixNano())
	i.mu.Unlock()
	return i.RotateContentID()
}

// writeOrRemove replaces the file, or removes it if the write fails.
func (i *ReplicaStateFile) writeOrRemove() error {
	err := i.write()
	if err == nil || i.closed {
		return err
	}
	if removed := i.files.Remove(i.path); removed != nil && !errors.Is(removed, fs.ErrNotExist) {
		return errors.Join(err, removed)
	}
	return nil
}

// RotateContentIDWithoutSync gives the disks a new content ID when they stop being a replica.
// Unlike RotateContentID, it does not wait for a sync. That is safe: only a reboot of this host
// could bring the old ID back, and the former owners that know the old ID are fenced.
func (i *ReplicaStateFile) RotateContentIDWithoutSync() error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.rec.ID, i.rec.AtRest, i.rec.Consistent, i.stale = newID(), false, false, true
	if i.closed {
		return errIdentityClosed
	}
	if err := i.files.Remove(i.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the identity of a replica: %w", err)
	}
	return nil
}

// MarkDirty durably records that the replica may have unflushed writes, and returns a token for
// the next MarkClean. Call it before a replication stream writes anything.
func (i *ReplicaStateFile) MarkDirty() (token uint64, err error) {
	if i == nil {
		return 0, nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.writeToken++ // invalidates earlier tokens even if this call fails
	i.rec.unflushed, i.rec.crashed = 0, false
	if i.ledger != nil && !i.closed {
		tampered, err := i.ledger.BeginReplicaWrites()
		if err != nil {
			return i.writeToken, err
		}
		if tampered {
			i.rec.ID, i.rec.Consistent, i.stale = newID(), false, true
		}
	}
	if !i.rec.AtRest && !i.stale && i.rec.HonoursFlushes && i.rec.SyncFailedAt == 0 {
		return i.writeToken, nil
	}
	i.rec.AtRest, i.rec.HonoursFlushes, i.rec.SyncFailedAt = false, true, 0
	return i.writeToken, i.write()
}

// lastToken returns the token of the latest MarkDirty.
func (i *ReplicaStateFile) lastToken() uint64 {
	if i == nil {
		return 0
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.writeToken
}

// MarkClean records that all writes are durable and that no stream is writing. asOf is the last
// time at which a consistent replica matched the guest's disks. MarkClean does nothing unless token
// comes from the latest MarkDirty, because a newer stream may be writing.
func (i *ReplicaStateFile) MarkClean(token uint64, asOf time.Time) error {
	if i == nil {
		return nil
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.ledger != nil && i.writeToken == token && !i.closed {
		if err := i.ledger.EndReplicaWrites(); err != nil {
			return err
		}
	}
	if i.writeToken != token || i.stale || i.rec.AtRest {
		return nil
	}
	i.rec.AtRest = true
	if i.rec.Consistent {
		i.rec.CurrentUntil = asOf.UnixNano()
	}
	return i.write()
}

// close stops all writes to the identity file, so that the file may be opened again.
func (i *ReplicaStateFile) close() {
	if i != nil {
		i.mu.Lock()
		defer i.mu.Unlock()
		i.closed = true
	}
}

var errIdentityClosed = errors.New("the identity of a replica is closed")

// write replaces the file durably.
func (i *ReplicaStateFile) write() error {
	if i.closed {
		return errIdentityClosed
	}
	raw, err := json.Marshal(i.rec)
	if err == nil {
		err = i.files.WriteFile(i.path, raw)
	}
	i.stale = err != nil // the file's state is unknown; MarkDirty rewrites it
	if err != nil {
		return fmt.Errorf("store the identity of a replica: %w", err)
	}
	return nil
}
