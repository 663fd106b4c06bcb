package ledger

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"vmctl/store/durable"
)

// Options describe this host's copy of a guest's disks, and where its ledger is stored.
type Options struct {
	Dir                 string // holds the ledger and the activity log
	ActivityLogFileName string // file name of the activity log in Dir
	Guest               string
	BootID              string // ID of this host's current boot
	// BootTime is the time at which this host booted.
	BootTime time.Time
	// ImagePath returns the image file of a disk.
	ImagePath func(disk string) string
	// IsRemoved, if set, reports whether the guest has lost a disk, whose image may then be deleted.
	IsRemoved func(disk string) bool
	// ReferencedFiles, if set, returns the files that a disk's image refers to: external data
	// files, which QEMU writes to, and backing files.
	ReferencedFiles func(disk string) (data, backing []string)
	// GuestRanSinceReplica is set if this host has run the guest from these image files since they were last a
	// replica. Open then discards a ledger file that still describes a replica. The flag comes from
	// the node's database, which a failover updates anyway, so a failover need not wait for the
	// ledger file to be rewritten.
	GuestRanSinceReplica bool
	Log                  *slog.Logger
	// OnWrite, if set, is called by RecordWrite. It must not block.
	OnWrite func()

	Files durable.FileSystem
	Stat  func(path string) ImageFingerprint // replaces statx in tests
}

// state identifies what may write to the images.
type state string

const (
	idle      state = "idle"      // nothing writes; a new ctime reveals an outside change
	running   state = "running"   // QEMU writes
	receiving state = "receiving" // the replication receiver writes
	restoring state = "restoring" // a restore writes to the images, or replaces them
)

// Ledger is the resync metadata of one copy of a guest's disks. It is safe for concurrent use.
type Ledger struct {
	opts   Options
	mutant mutant

	saveMu sync.Mutex // held from encoding a record until it is stored; taken before mu
	stored bool       // the ledger file may exist; guarded by saveMu

	mu sync.Mutex
	header
	disks       map[string]*entry
	outOfSync   ChunksByDisk
	unconfirmed ChunksByDisk
	written     ChunksByDisk // recent writes, which fold has not yet added to the other maps
	// next lists the chunks that may differ since a new generation was proposed. It replaces
	// unconfirmed once both hosts have flushed and stored that generation. It is nil if no
	// generation is proposed.
	next      ChunksByDisk
	snapshots []*snapshot
	promoted  bool // the replica was promoted, but the ledger file does not show that yet
	exact     bool // outOfSync and written cover every write of the QEMU that just exited
}

// entry is the ledger's metadata for one image.
type entry struct {
	Size int64            `msgpack:"size"` // disk size when last recorded; anything beyond it is out of sync
	Seal ImageFingerprint `msgpack:"seal"`
	// Next is the copy to which the disk is about to move. It becomes Seal as soon as the disk is there.
	Next *ImageFingerprint `msgpack:"next,omitempty"`
	// Flushed is the image before its last fsync. No crash can set its change time back further.
	Flushed ImageFingerprint `msgpack:"flushed,omitempty"`
}

// Open loads the ledger of this host's copy of the disks. A ledger that is missing or cannot be
// trusted opens empty.
func Open(opts Options) *Ledger { return open(opts, noMutant) }

func open(opts Options, m mutant) *Ledger {
	if opts.Stat == nil {
		opts.Stat = statSeal
	}
	if opts.ReferencedFiles == nil {
		opts.ReferencedFiles = func(string) (_, _ []string) { return nil, nil }
	}
	l := &Ledger{opts: opts, mutant: m}
	l.reset("")
	l.State = idle
	reason := l.load()
	if reason == "" && l.Replica && opts.GuestRanSinceReplica && m != trustPromoted {
		reason = "the agent or its host failed immediately after a failover or migration"
	}
	if reason != "" {
		l.reset(reason)
		l.State, l.Replica = idle, false
		if err := l.save(); err != nil {
			opts.Log.Error("cannot remove an invalid disk ledger", "error", err)
		}
	}
	if l.Boot != opts.BootID {
		l.checkAfterReboot()
	}
	if l.State == receiving {
		l.Lossy, l.Unverified = m != trustPageCache, true
	}
	if l.State == restoring {
		l.Unverified = true
	}
	return l
}

// reset discards all metadata. The caller holds mu.
func (l *Ledger) reset(reason string) {
	l.Generation, l.Proposed, l.LogID, l.Lossy, l.Reason, l.BeforeEdit = "", "", "", false, reason, nil
	l.disks, l.outOfSync, l.unconfirmed, l.written, l.next, l.snapshots = map[string]*entry{}, ChunksByDisk{}, ChunksByDisk{}, ChunksByDisk{}, nil, nil
}

// forget discards the metadata of one disk. The caller holds mu.
func (l *Ledger) forget(disk string) {
	delete(l.disks, disk)
	for _, m := range l.allMaps() {
		delete(m, disk)
	}
}

func (l *Ledger) allMaps() []ChunksByDisk {
	all := []ChunksByDisk{l.outOfSync, l.unconfirmed, l.written, l.next}
	for _, s := range l.snapshots {
		all = append(all, s.changed)
	}
	return all
}

// update runs change under mu, and stores the ledger if change returns true.
func (l *Ledger) update(change func() (store bool)) error {
	l.mu.Lock()
	store := change()
	l.mu.Unlock()
	if !store {
		return nil
	}
	return l.save()
}

// Invalidate durably discards all metadata. The reason is reported with the next full resync.
func (l *Ledger) Invalidate(reason string) error {
	return l.update(func() bool { l.reset(reason); return true })
}

// InvalidateStored is Invalidate for a directory that may hold a ledger file which this Ledger has neither read nor written.
func (l *Ledger) InvalidateStored(reason string) error {
	l.saveMu.Lock()
	l.stored = true
	l.saveMu.Unlock()
	return l.Invalidate(reason)
}

// Discard deletes the ledger, before its images are deleted or set aside.
func (l *Ledger) Discard() error {
	return l.update(func() bool { l.reset(""); l.forgetAlterations(); return true })
}

// forgetAlterations is for images that have ceased to be the guest's own. The caller holds mu.
func (l *Ledger) forgetAlterations() {
	l.Alteration = 0
	l.Crash = 0
	l.MayBeEdited = false
}

// DropGeneration durably drops the generation ID, which forces a full resync, but keeps the changed
// blocks of snapshots. Use it when this host's disks are intact but their differences from the
// other host's disks are unknown.
func (l *Ledger) DropGeneration(reason string) error {
	return l.update(func() bool { return l.dropGeneration(reason) })
}

// dropGeneration drops the generation and reports whether there was one. The caller holds mu.
func (l *Ledger) dropGeneration(reason string) bool {
	had := l.Generation != "" || l.Proposed != ""
	if l.Lossy {
		l.snapshots, l.Lossy = nil, false
	}
	l.Generation, l.Proposed, l.next = "", "", nil
	if had {
		l.Reason = reason
	}
	return had
}

// RecordWrite records a write to this copy. It does no I/O.
func (l *Ledger) RecordWrite(disk string, off, length int64) {
	if l.opts.OnWrite != nil {
		l.opts.OnWrite()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.written.Add(disk, off, length)
}

// RecordUnreplicatedWrite records a write that the other copy does not receive, such as a rollback.
func (l *Ledger) RecordUnreplicatedWrite(disk string, off, length int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.written.Add(disk, off, length)
	l.Edited = l.Edited || l.State == idle
	if l.mutant != forgetRollback {
		l.outOfSync.Add(disk, off, length)
	}
}

// fold adds the recent writes in l.written to the chunks that both hosts have yet to flush
// (unconfirmed) and to each snapshot's changed blocks. It then clears l.written. The caller holds
// mu.
func (l *Ledger) fold() {
	for disk, s := range l.written {
		l.unconfirmed.union(disk, s)
		if l.next != nil && l.mutant != confirmLaterWrites {
			l.next.union(disk, s)
		}
		l.addChanged(disk, s)
	}
	clear(l.written)
}

// SetDiskSizes sets the disks and their sizes, and returns the chunks in which they may differ from
// the other host's disks. A new or shrunken disk differs everywhere, and a grown disk differs in
// its new part.
func (l *Ledger) SetDiskSizes(sizes map[string]int64) ChunksByDisk {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.abandonRestore()
	l.checkSeals()
	l.Edited, l.BeforeEdit = false, nil
	for disk, e := range l.disks {
		if size, ok := sizes[disk]; !ok || size < e.Size {
			l.forget(disk)
		}
	}
	differs := ChunksByDisk{}
	for disk, size := range sizes {
		e := l.entry(disk)
		l.outOfSync.Add(disk, e.Size, size-e.Size)
		l.unconfirmed.Add(disk, e.Size, size-e.Size)
		e.Size = size
		differs.union(disk, l.outOfSync[disk])
	}
	return differs
}

// entry returns the entry of a disk, and creates it if needed. The caller holds mu.
func (l *Ledger) entry(disk string) *entry {
	if l.disks[disk] == nil {
		l.disks[disk] = &entry{Seal: l.stat(disk)}
	}
	return l.disks[disk]
}

// RecordQEMUStart durably records that QEMU is about to write. Call InvalidateModifiedImages before
// QEMU opens the images.
func (l *Ledger) RecordQEMUStart() error {
	if err := l.RecordQEMUExit(false); err != nil { // a failed start may have left the ledger in the running state
		return err
	}
	return l.update(func() bool {
		l.abandonRestore()
		l.State, l.Boot, l.LogID, l.exact, l.Replica = running, l.opts.BootID, "", false, l.promoted
		l.EditFollowsCrash = false
		return !l.promoted && l.mutant != runSealed
	})
}

// AdoptRunningQEMU must be called when the agent takes over a running QEMU that a previous agent
// started. It invalidates the ledger unless the ledger recorded the start of that QEMU.
func (l *Ledger) AdoptRunningQEMU() error {
	return l.update(func() bool {
		if l.State == running && l.Boot == l.opts.BootID {
			return false
		}
		l.reset(cmp.Or(l.Reason, "the guest was started without its disk ledger"))
		l.State, l.Boot, l.Replica = running, l.opts.BootID, false
		l.EditFollowsCrash = false
		return true
	})
}

// SetAllWritesRecorded declares whether every write of the running guest was recorded and no
// further write can succeed. RecordQEMUStart clears the flag.
func (l *Ledger) SetAllWritesRecorded(recorded bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.exact = recorded
}

// RecordQEMUExit records that QEMU has exited, unless that is already recorded. clean means that QEMU
// completed and flushed all writes. Otherwise the activity log determines what may differ.
func (l *Ledger) RecordQEMUExit(clean bool) error {
	l.mu.Lock()
	was, id := l.State, l.LogID
	clean = clean && l.exact
	l.mu.Unlock()
	if was != running {
		return nil
	}
	var hot ChunksByDisk
	var err error
	if clean {
		err = l.FlushImages()
	} else {
		hot, err = readActivityLog(l.logPath(), id)
	}
	failed := l.update(func() bool {
		if l.State != running {
			return false
		}
		l.checkSeals()
		l.checkRollback()
		switch {
		case len(l.disks) == 0:
		case err != nil:
			l.reset(fmt.Sprintf("the last writes of the guest's previous run are unknown: %v", err))
		case !clean:
			l.recover(hot)
		}
		l.LogID = ""
		l.seal()
		return true
	})
	return errors.Join(failed, l.remove(l.logPath()))
}

// recover marks the chunks that may differ after QEMU exited uncleanly as out of sync: the extents
// in the activity log (hot) and the chunks that may not have been flushed. The caller holds mu.
func (l *Ledger) recover(hot ChunksByDisk) {
	l.fold()
	for disk := range l.disks {
		s := hot[disk].Clone()
		if l.mutant == ignoreActivityLog {
			s = DiskChunkBitmap{}
		}
		if l.mutant != trustOwnPageCache {
			s.Union(l.unconfirmed[disk])
		}
		l.outOfSync.union(disk, s)
		l.written.union(disk, s)
	}
	l.Unverified = true
}

// BeginReplicaWrites durably records that the images are a replica that replication streams may
// write to. It reports whether an image was replaced, or was modified while nothing was allowed to
// write to it.
func (l *Ledger) BeginReplicaWrites() (tampered bool, err error) {
	if err := l.RecordQEMUExit(false); err != nil {
		return false, err
	}
	err = l.update(func() bool {
		l.abandonRestore()
		tampered = l.checkSeals()
		store := tampered || l.State != receiving || !l.Replica || l.promoted || l.Boot != l.opts.BootID
		l.State, l.Boot, l.Replica, l.promoted = receiving, l.opts.BootID, true, false
		return store
	})
	return tampered, err
}

// EndReplicaWrites records that a replica is idle, and stores its images' change times so that later
// changes are detected. The images must be flushed, and no replication stream may be writing.
func (l *Ledger) EndReplicaWrites() error {
	_ = l.FlushImages() // only for their change times, which fdatasync leaves out; a lost one would look like an edit
	return l.update(func() bool {
		if l.State != receiving || l.promoted {
			return false
		}
		l.seal()
		return true
	})
}

// PromoteReplica records in memory that the images are no longer a replica. Call it before the
// images are rolled back or used to run the guest. It does no I/O: if the agent crashes before the
// ledger is next stored, Options.GuestRanSinceReplica makes Open discard the stale file.
func (l *Ledger) PromoteReplica() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.checkSeals(); l.Replica && l.State != running {
		l.State, l.promoted = receiving, true
	}
}

// FingerprintPromotedImages stores the ledger of a promoted replica whose guest stays stopped. It
// records the images' change times, so that later changes are detected.
func (l *Ledger) FingerprintPromotedImages() error {
	return l.update(func() bool {
		if l.State != receiving || !l.promoted {
			return false
		}
		l.seal()
		return true
	})
}

// PersistReplicaPromotion flushes the images and stores the ledger if the guest runs on a promoted
// replica but the ledger file still describes a replica.
func (l *Ledger) PersistReplicaPromotion() error {
	return l.update(func() bool { return l.promoted && l.State == running })
}

// FlushImages makes the images durable.
func (l *Ledger) FlushImages() error {
	l.mu.Lock()
	disks := maps.Clone(l.disks)
	l.mu.Unlock()
	for disk, e := range disks {
		before := l.opts.Stat(l.opts.ImagePath(disk))
		data, _ := l.opts.ReferencedFiles(disk)
		for _, path := range append(data, l.opts.ImagePath(disk)) {
			image, err := l.opts.Files.Open(path, 0)
			if err == nil {
				err = errors.Join(image.Sync(), image.Close())
			}
			if err != nil {
				return fmt.Errorf("disk %s cannot be flushed: %w", disk, err)
			}
		}

		l.mu.Lock()
		e.Flushed = before
		l.mu.Unlock()
	}
	return nil
}

// NeedsReplicaVerification reports whether either copy may have had an unnoticed change since the last full
// comparison, as after a crash.
func (l *Ledger) NeedsReplicaVerification() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Unverified
}

// MarkReplicaVerified records that the two copies were compared in full.
func (l *Ledger) MarkReplicaVerified() error {
	return l.update(func() (was bool) {
		was, l.Unverified = l.Unverified, false
		l.MayBeEdited = false
		return was
	})
}
