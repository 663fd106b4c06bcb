package ledger

import (
	"crypto/rand"
	"slices"
)

// A seed is a copy of the disks that a third host receives while the guest is still replicated to its
// old replica. The owner tracks the chunks that change after each pass of the copy, like those after
// a snapshot, and the third host stores the ID of the last pass as its generation. The tracking is
// not stored, so a seed is compared completely after a restart of the owner's agent.

// BeginSeedPass starts tracking changes under a new ID. It returns the chunks that have changed since
// the previous pass began. A disk whose changes are unknown has no entry.
func (l *Ledger) BeginSeedPass(disks []string) (id string, changed ChunksByDisk) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.beginSeedPass(disks)
}

func (l *Ledger) beginSeedPass(disks []string) (id string, changed ChunksByDisk) {
	l.checkSeals()
	l.fold()
	if previous := l.takeSeed(); previous != nil {
		changed = previous.changed
	}
	next := &snapshot{id: rand.Text(), changed: ChunksByDisk{}, pending: true, isSeed: true}
	for _, disk := range disks {
		l.entry(disk)
		next.changed[disk] = DiskChunkBitmap{}
	}
	l.snapshots = append(l.snapshots, next)
	return next.id, changed
}

// BeginSeed is like BeginSeedPass for the first pass, but returns the chunks in which the third host's
// copy may differ. They are known only if that host has a complete seed already.
func (l *Ledger) BeginSeed(disks []string, target *ReplicaResyncState) (id string, differing ChunksByDisk) {
	l.mu.Lock()
	defer l.mu.Unlock()
	isSeeded := l.hasSeeded(target)
	id, changed := l.beginSeedPass(disks)
	if !isSeeded {
		return id, nil
	}
	theirs, _ := target.OutOfSync.Decode()
	differing = ChunksByDisk{}
	for disk, set := range changed {
		if more, known := theirs[disk]; known {
			differing.union(disk, set)
			differing.union(disk, more)
		}
	}
	return id, differing
}

// hasSeeded reports whether a replica is the result of the current seed pass. The caller holds mu.
func (l *Ledger) hasSeeded(r *ReplicaResyncState) bool {
	if r == nil || r.Lossy || l.Lossy {
		return false
	}
	i := l.find(r.Generation)
	return i >= 0 && l.snapshots[i].isSeed
}

// takeSeed stops tracking the current seed pass and returns it, or nil. The caller holds mu.
func (l *Ledger) takeSeed() *snapshot {
	i := slices.IndexFunc(l.snapshots, func(s *snapshot) bool { return s.isSeed })
	if i < 0 {
		return nil
	}
	seed := l.snapshots[i]
	l.snapshots = slices.Delete(l.snapshots, i, i+1)
	return seed
}

// AddEqualDisk durably adds a disk whose image both hosts have flushed with the same content, and which nothing has written since.
func (l *Ledger) AddEqualDisk(disk string, size int64) error {
	return l.update(func() bool {
		l.forget(disk)
		l.entry(disk).Size = size
		l.outOfSync[disk], l.unconfirmed[disk] = DiskChunkBitmap{}, DiskChunkBitmap{}
		return true
	})
}
