package ledger

import (
	"cmp"
	"crypto/rand"
	"errors"
	"slices"
)

// ReplicaResyncState is the ledger state that a replica sends to the owner before disk replication
// starts. The owner uses it to decide which blocks to resync.
type ReplicaResyncState struct {
	Generation  string              `msgpack:"generation"`
	Proposed    string              `msgpack:"proposed,omitempty"`
	Lossy       bool                `msgpack:"lossy,omitempty"`
	Unverified  bool                `msgpack:"unverified,omitempty"`
	Reason      string              `msgpack:"reason,omitempty"`
	OutOfSync   EncodedChunksByDisk `msgpack:"out_of_sync"`
	Unconfirmed EncodedChunksByDisk `msgpack:"unconfirmed"`
	Snapshots   []string            `msgpack:"snapshots,omitempty"` // snapshots whose changed blocks the replica tracks
}

// ReplicaResyncState returns the replica's ledger state. Call BeginReplicaWrites and SetDiskSizes
// first.
func (l *Ledger) ReplicaResyncState() *ReplicaResyncState {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fold()
	return &ReplicaResyncState{l.Generation, l.Proposed, l.Lossy, l.Unverified, l.Reason, l.outOfSync.Encode(), l.unconfirmed.Encode(), l.snapshotIDs()}
}

// ReplicaComparison is the result of comparing the owner's ledger with the replica's.
type ReplicaComparison struct {
	// Generation is the ID of the last state that both hosts flushed and recorded. If it is empty,
	// the ledgers share no such state, and the resync must compare everything.
	Generation string
	// ChunksToResync lists the chunks in which the owner's disks and the replica may differ, in addition
	// to the owner's own out-of-sync map.
	ChunksToResync ChunksByDisk
	// FullResyncReason explains why there is no common generation, or why a whole disk differs.
	FullResyncReason string
}

// CompareWithReplica compares the owner's ledger with a replica's report to find what a resync must
// compare. The report is nil if the peer has no ledger. Set noLostWrites if the replica is known to
// have lost no write.
func (l *Ledger) CompareWithReplica(report *ReplicaResyncState, noLostWrites bool) (m ReplicaComparison, err error) {
	err = l.update(func() bool {
		m = l.match(report, noLostWrites)
		l.next = nil
		return m.Generation == "" && l.dropGeneration(m.FullResyncReason)
	})
	return m, err
}

func (l *Ledger) match(r *ReplicaResyncState, noLostWrites bool) (m ReplicaComparison) {
	if r == nil {
		return ReplicaComparison{FullResyncReason: "the partner runs a version without disk generations"}
	}
	if m.FullResyncReason = l.Reason; m.FullResyncReason == "" && r.Reason != "" {
		m.FullResyncReason = "on the partner, " + r.Reason
	}
	theirs, theirsErr := r.OutOfSync.Decode()
	unconfirmed, unconfirmedErr := r.Unconfirmed.Decode()
	for _, id := range []string{l.Generation, l.Proposed} {
		if id != "" && (id == r.Generation || id == r.Proposed) && errors.Join(theirsErr, unconfirmedErr) == nil {
			m.Generation = id
		}
	}
	var seed *snapshot
	if l.fold(); m.Generation == "" && theirsErr == nil && l.hasSeeded(r) {
		seed, m.Generation = l.takeSeed(), r.Generation
	}
	switch {
	case m.Generation != "":
	case r.Generation == "":
		return ReplicaComparison{FullResyncReason: cmp.Or(m.FullResyncReason, "the replica is new, or was written by a version without disk generations")}
	case l.Generation == "": // m.Reason may be empty: it is not stored when a ledger is invalidated
		return ReplicaComparison{FullResyncReason: cmp.Or(m.FullResyncReason, "the owner's disk ledger is missing or was invalidated")}
	default:
		return ReplicaComparison{FullResyncReason: cmp.Or(m.FullResyncReason, "the replica has another generation than the owner's disks")}
	}
	m.ChunksToResync = ChunksByDisk{}
	for disk, e := range l.disks {
		s, known := theirs[disk]
		if seed != nil {
			changed, isTracked := seed.changed[disk]
			s.Union(changed)
			known = known && isTracked
		}
		if !known {
			s.Add(0, e.Size)
		}
		if l.Lossy {
			s.Union(unconfirmed[disk])
			l.addChanged(disk, s)
		}
		if r.Lossy && !noLostWrites {
			s.Union(l.unconfirmed[disk])
		}
		m.ChunksToResync[disk] = s
		l.outOfSync.union(disk, s)
		l.unconfirmed.union(disk, s)
	}
	l.Generation, l.Proposed, l.Lossy, l.Unverified = m.Generation, "", false, l.Unverified || r.Unverified
	return m
}

// DropGenerationIfMismatched drops the replica's generation ID unless it matches ownerGeneration,
// the ID that the owner sent. Without a common ID, no ledger would record the writes that the
// replica is about to receive. Call it on the replica before a replication stream writes.
func (l *Ledger) DropGenerationIfMismatched(ownerGeneration string) error {
	return l.update(func() bool {
		if ownerGeneration == "" || ownerGeneration != l.Generation && ownerGeneration != l.Proposed {
			return l.dropGeneration("")
		}
		l.Generation, l.Proposed = ownerGeneration, ""
		return false
	})
}

// SetOutOfSync replaces the out-of-sync map with the owner's current map. It does no I/O.
func (l *Ledger) SetOutOfSync(outOfSync ChunksByDisk) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.setOutOfSync(outOfSync)
}

func (l *Ledger) setOutOfSync(outOfSync ChunksByDisk) {
	for disk := range l.disks {
		l.outOfSync[disk] = outOfSync[disk].Clone()
		l.unconfirmed.union(disk, outOfSync[disk])
		if l.next != nil {
			l.next.union(disk, outOfSync[disk])
		}
	}
}

// Save stores the ledger.
func (l *Ledger) Save() error { return l.save() }

// DataGenerationProposal is the owner's request that the replica flush its images and store a new
// generation ID. A later resync compares only what may have changed since that generation.
type DataGenerationProposal struct {
	Generation string `msgpack:"generation"`
	// Lost lists the chunks in which the replica may have lost acknowledged writes. It is set only
	// if the replica reported such a loss.
	Lost EncodedChunksByDisk `msgpack:"lost,omitempty"`
	// Snapshots holds the changed blocks of the snapshots that the replica does not track yet.
	Snapshots []BlocksChangedSinceSnapshot `msgpack:"snapshots,omitempty"`
}

// PrepareGeneration picks the ID of the next generation and stores it in the owner's ledger next to
// the current ID. The two ledgers then still match if the owner fails right after the replica has
// stored the new ID.
func (l *Ledger) PrepareGeneration() (generation string, err error) {
	generation = rand.Text()
	return generation, l.update(func() bool { l.Proposed = generation; return true })
}

// ProposeGeneration returns the message that asks the replica to store a prepared generation, or
// nil if the generation was dropped meanwhile. The caller must queue the message before any further
// write.
//
// outOfSync is the owner's current out-of-sync map. replicaLostWrites is set if the replica
// reported that it may have lost writes. The message includes the changed blocks of the snapshots
// in snapshotIDs.
func (l *Ledger) ProposeGeneration(generation string, outOfSync ChunksByDisk, replicaLostWrites bool, snapshotIDs []string) *DataGenerationProposal {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.Proposed != generation {
		return nil
	}
	l.fold()
	l.next = ChunksByDisk{}
	l.setOutOfSync(outOfSync)
	isListed := func(id string) bool { return slices.Contains(snapshotIDs, id) }
	p := &DataGenerationProposal{Generation: generation, Snapshots: l.exportChanges(isListed, outOfSync)}
	if replicaLostWrites {
		p.Lost = l.unconfirmed.Encode()
	}
	return p
}

// MergeProposedChangedBlocks adds the changed blocks in the owner's generation proposal to the
// replica's ledger. Call it after applying the writes that precede the proposal in the replication
// stream, and before any later write.
func (l *Ledger) MergeProposedChangedBlocks(p *DataGenerationProposal) error {
	lost, err := p.Lost.Decode()
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fold()
	for disk, s := range lost {
		l.addChanged(disk, s)
	}
	return l.importChanges(p.Snapshots)
}

// AcceptGeneration stores, in the replica's ledger, the new generation ID that the owner proposed.
// The caller must have flushed the replica's images. The replica's lists of chunks that may differ
// are cleared, because the owner has merged them into its own ledger.
func (l *Ledger) AcceptGeneration(generation string) (accepted bool, err error) {
	err = l.update(func() bool {
		if accepted = l.State == receiving && l.Replica && !l.promoted; !accepted {
			return false
		}
		l.fold()
		l.Generation, l.Proposed, l.Lossy, l.Unverified, l.Reason = generation, "", false, false, ""
		l.forgetAlterations()
		for disk := range l.disks {
			l.outOfSync[disk], l.unconfirmed[disk] = DiskChunkBitmap{}, DiskChunkBitmap{}
		}
		return true
	})
	return accepted, err
}

// ConfirmGeneration makes a proposed generation the owner's current one. Call it after both hosts
// have flushed their images.
func (l *Ledger) ConfirmGeneration(generation string) error {
	return l.update(func() bool {
		if l.Proposed != generation || l.next == nil {
			return false
		}
		l.fold()
		l.Generation, l.Proposed, l.Reason, l.unconfirmed, l.next = generation, "", "", l.next, nil
		return true
	})
}

// AreBothCopiesFlushed reports whether the ledger has a generation and both hosts have flushed
// every chunk written since. A new generation is then unnecessary.
func (l *Ledger) AreBothCopiesFlushed() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fold()
	for _, s := range l.unconfirmed {
		if !s.Empty() {
			return false
		}
	}
	return l.Generation != ""
}
