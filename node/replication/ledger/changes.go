package ledger

import (
	"slices"
)

// maxSnapshots is the number of snapshots whose changed blocks a ledger tracks, including snapshots
// that the other host took.
const maxSnapshots = 4

// maxRecoveryPoints is a limit of its own, because points come several times a minute, and would displace all snapshots.
const maxRecoveryPoints = 2

// snapshot tracks where this host's disks may differ from one snapshot. If a disk has no entry in
// changed, its differences are unknown.
type snapshot struct {
	id      string
	changed ChunksByDisk
	pending bool // the snapshot is still being taken
	isSeed  bool // it is a pass of a seed, and stays pending
	isPoint bool // it is a recovery point, which the other host never stores
}

// BlocksChangedSinceSnapshot is the stored and transmitted form of a snapshot's changed blocks.
type BlocksChangedSinceSnapshot struct {
	Snapshot string              `msgpack:"snapshot"`
	Changed  EncodedChunksByDisk `msgpack:"changed"`
	IsPoint  bool                `msgpack:"point,omitempty"`
}

// addChanged adds chunks to every snapshot that tracks the disk. The caller holds mu.
func (l *Ledger) addChanged(disk string, s DiskChunkBitmap) {
	for _, tracked := range l.snapshots {
		if _, known := tracked.changed[disk]; known {
			tracked.changed.union(disk, s)
		}
	}
}

func (l *Ledger) find(id string) int {
	return slices.IndexFunc(l.snapshots, func(s *snapshot) bool { return s.id == id })
}

// TrackChangesSinceSnapshot starts recording which blocks change after a snapshot. Call it before the
// snapshot's point in time, or pass the earlier writes to CommitSnapshot. It must be followed by
// CommitSnapshot or UntrackChangesSinceSnapshot.
func (l *Ledger) TrackChangesSinceSnapshot(id string, disks []string) { l.track(id, disks, false) }

// TrackChangesSinceRecoveryPoint is TrackChangesSinceSnapshot for a recovery point.
func (l *Ledger) TrackChangesSinceRecoveryPoint(id string, disks []string) { l.track(id, disks, true) }

func (l *Ledger) track(id string, disks []string, isPoint bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.checkSeals()
	l.fold()
	s := &snapshot{id: id, changed: ChunksByDisk{}, pending: true, isPoint: isPoint}
	for _, disk := range disks {
		l.entry(disk)
		s.changed[disk] = DiskChunkBitmap{}
	}
	l.snapshots = append(l.snapshots, s)
}

// CommitSnapshot marks a tracked snapshot as completed and stores the ledger. It adds
// writesBeforeTracking to the snapshot's changed blocks: these are the writes between the
// snapshot's point in time and the TrackChangesSinceSnapshot call.
func (l *Ledger) CommitSnapshot(id string, writesBeforeTracking ChunksByDisk) error {
	l.mu.Lock()
	tracked := l.find(id) >= 0
	l.mu.Unlock()
	if !tracked {
		return nil
	}
	flushErr := l.FlushImages() // a power loss must not undo data that the snapshot has read
	return l.update(func() bool {
		i := l.find(id)
		if i < 0 {
			return false
		}
		s := l.snapshots[i]
		if flushErr != nil {
			l.snapshots = slices.Delete(l.snapshots, i, i+1)
			return false
		}
		for disk := range s.changed {
			s.changed.union(disk, writesBeforeTracking[disk])
		}
		s.pending = false
		l.trimSnapshots()
		return true
	})
}

// UntrackChangesSinceSnapshot drops a snapshot that was not completed.
func (l *Ledger) UntrackChangesSinceSnapshot(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.snapshots = slices.DeleteFunc(l.snapshots, func(s *snapshot) bool { return s.id == id && s.pending })
}

func (l *Ledger) trimSnapshots() {
	room := map[bool]int{false: maxSnapshots, true: maxRecoveryPoints}
	for i, s := range slices.Backward(l.snapshots) {
		if s.pending {
			continue
		}
		if room[s.isPoint]--; room[s.isPoint] < 0 {
			l.snapshots = slices.Delete(l.snapshots, i, i+1)
		}
	}
}

// SnapshotIDsForPartner returns the TrackedSnapshotIDs that can be a base on the other host.
func (l *Ledger) SnapshotIDsForPartner() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(l.snapshotIDs(), func(id string) bool { return l.snapshots[l.find(id)].isPoint })
}

// TrackedSnapshotIDs returns the IDs of the tracked snapshots, newest first.
func (l *Ledger) TrackedSnapshotIDs() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.snapshotIDs()
}

func (l *Ledger) snapshotIDs() (ids []string) {
	for _, s := range slices.Backward(l.snapshots) {
		if !s.pending {
			ids = append(ids, s.id)
		}
	}
	return ids
}

// ChangedSinceSnapshot returns where a disk may differ from a snapshot. For a running guest the
// caller adds QEMU's dirty bitmap.
func (l *Ledger) ChangedSinceSnapshot(snapshotID, disk string) (changed DiskChunkBitmap, known bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.checkSeals()
	l.fold()
	i := l.find(snapshotID)
	if i < 0 || l.Lossy || l.State == restoring {
		return DiskChunkBitmap{}, false
	}
	changed, known = l.snapshots[i].changed[disk]
	return changed.Clone(), known
}

// AddDirtyBitmaps records the guest writes in written, which holds the contents of QEMU's dirty
// bitmaps. Unless mirrored is set, the writes are also marked out of sync. If one of disks has no
// entry in written, its writes are unknown, and the ledger drops that disk's metadata.
func (l *Ledger) AddDirtyBitmaps(disks []string, written ChunksByDisk, mirrored bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, disk := range disks {
		s, known := written[disk]
		if !known {
			l.forget(disk)
			continue
		}
		if l.written.union(disk, s); !mirrored {
			l.outOfSync.union(disk, s)
		}
	}
}

// exportChanges encodes the changed blocks of each completed snapshot for which wanted is nil or
// returns true. The chunks in the also parameter count as changed for every snapshot. The caller
// holds mu.
func (l *Ledger) exportChanges(wanted func(id string) bool, also ChunksByDisk) (all []BlocksChangedSinceSnapshot) {
	for _, s := range l.snapshots {
		if s.pending || wanted != nil && !wanted(s.id) {
			continue
		}
		changed := ChunksByDisk{}
		for disk, set := range s.changed {
			changed.union(disk, set)
			changed.union(disk, also[disk])
		}
		all = append(all, BlocksChangedSinceSnapshot{s.id, changed.Encode(), s.isPoint})
	}
	return all
}

// importChanges adds snapshots that are not tracked yet. The caller holds mu.
func (l *Ledger) importChanges(all []BlocksChangedSinceSnapshot) error {
	for _, c := range all {
		changed, err := c.Changed.Decode()
		if err != nil {
			return err
		}
		for disk := range changed {
			if l.disks[disk] == nil {
				delete(changed, disk)
			}
		}
		if l.find(c.Snapshot) < 0 {
			l.snapshots = append(l.snapshots, &snapshot{id: c.Snapshot, changed: changed, isPoint: c.IsPoint})
		}
	}
	l.trimSnapshots()
	return nil
}
