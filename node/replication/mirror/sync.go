package mirror

import (
	"context"
	"fmt"
	"maps"
	"time"

	"golang.org/x/sync/errgroup"

	"vmctl/node/replication/undo"
)

// The replica's drive is crash-consistent for the same reason as the owner's: no write that follows a
// guest's flush reaches the image before the writes that precede the flush are durable.

// The unsynced writes are limited to what the drive stores in about syncTarget. A sync, and with it a
// guest's flush or a failover, therefore takes about that long at most.
const (
	syncTarget       = time.Second
	minUnsyncedLimit = 1 << 20
	maxUnsyncedLimit = 128 << 20
	// A short write counts as seekCost bytes, and as less, down to pageCost, on a drive that has stored many scattered ones quickly.
	seekCost = 64 << 10
	pageCost = 4 << 10
	// minWriteBack is the length from which a write goes to the drive at once, while the next one is still on its way.
	minWriteBack = 256 << 10
)

// syncState tracks which of the applied writes are durable. A position is the sum of the costs of all
// earlier writes, in bytes. It is guarded by Receiver.mu.
type syncState struct {
	written, synced, atMarker int64
	limit                     int64               // of written minus synced
	minWriteCost              int64               // what a shorter write counts as
	seeks                     map[int64]bool      // the chunks that short writes have hit since the last sync began
	disks                     map[*undo.Disk]bool // written since the last sync began
	failure                   error               // of a sync during the current stream; later syncs would not report it
}

// newSyncState takes all disks as unsynced, because an earlier process may have left writes in the page cache.
func newSyncState(disks map[string]*undo.Disk) syncState {
	s := syncState{written: 1, atMarker: 1, limit: minUnsyncedLimit, minWriteCost: seekCost, seeks: map[int64]bool{}, disks: map[*undo.Disk]bool{}}
	for _, disk := range disks {
		s.disks[disk] = true
	}
	return s
}

func (s *syncState) record(c change) {
	if len(c.data) < seekCost && !c.zero {
		s.seeks[c.off/chunkSize] = true
	}
	s.written += max(int64(len(c.data)), s.minWriteCost)
	s.disks[c.disk] = true
}

// syncBatch is what one sync makes durable.
type syncBatch struct {
	position int64
	seeks    int64
	disks    map[*undo.Disk]bool
}

func (s *syncState) begin() syncBatch {
	batch := syncBatch{position: s.written, seeks: int64(len(s.seeks)), disks: s.disks}
	s.seeks = map[int64]bool{}
	s.disks = map[*undo.Disk]bool{}
	return batch
}

// finish records a sync, and adapts the limit to the time that it took.
func (s *syncState) finish(batch syncBatch, took time.Duration) {
	amount := batch.position - s.synced
	isQuick := took < syncTarget/4
	switch {
	case took > syncTarget:
		s.limit = max(minUnsyncedLimit, min(s.limit, int64(float64(amount)*syncTarget.Seconds()/took.Seconds())))
		s.minWriteCost = seekCost
	case isQuick && batch.seeks*s.minWriteCost >= maxUnsyncedLimit/4 && s.limit == maxUnsyncedLimit:
		s.minWriteCost = max(pageCost, s.minWriteCost/2)
	case isQuick && amount >= s.limit/4:
		s.limit = min(maxUnsyncedLimit, 2*s.limit)
	}
	s.synced = batch.position
}

// position returns the positions of the last applied and the last durable write, and the limit of their distance.
func (r *Receiver) position() (written, synced, limit int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.syncs.written, r.syncs.synced, r.syncs.limit
}

// IsSynced reports whether all applied writes are durable.
func (r *Receiver) IsSynced() bool {
	written, synced, _ := r.position()
	return synced == written
}

// Sync makes all applied writes durable. A failed sync may have lost any of those writes, so it
// gives the replica a new identity. The markers' undo logs stay in the page cache: a power cut also
// takes the memory of the checkpoints that they belong to.
func (r *Receiver) Sync() error {
	written, _, _ := r.position()
	return r.syncDisks(written, false)
}

// SyncToMarker is like Sync for the writes before the newest rollback marker.
func (r *Receiver) SyncToMarker() error {
	r.mu.Lock()
	position := r.syncs.atMarker
	r.mu.Unlock()
	return r.syncForOwner(position)
}

// syncForOwner makes the writes up to position durable. Unlike Sync, it also fails if an earlier
// sync of the current stream has.
func (r *Receiver) syncForOwner(position int64) error {
	if _, synced, _ := r.position(); synced < position { // otherwise do not wait for a sync of later writes
		if err := r.syncDisks(position, false); err != nil {
			return err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.syncs.failure
}

// syncForFailover is like Sync, but also flushes the undo logs. A rollback must flush them first,
// and that would otherwise add to the downtime.
func (r *Receiver) syncForFailover() error { return r.syncDisks(0, true) }

// syncDisks syncs the written images, unless they are durable up to position already. With logs it
// syncs all images and their undo logs.
func (r *Receiver) syncDisks(position int64, logs bool) error {
	r.syncTurn <- struct{}{}
	defer func() { <-r.syncTurn }()
	r.mu.Lock()
	if r.syncs.synced >= position && !logs {
		r.mu.Unlock()
		return nil
	}
	batch := r.syncs.begin()
	r.mu.Unlock()

	began := time.Now()
	err := r.syncAtOnce(batch.disks, logs)
	r.mu.Lock()
	if err == nil {
		r.syncs.finish(batch, time.Since(began))
		r.mu.Unlock()
		return nil
	}
	maps.Copy(r.syncs.disks, batch.disks)
	r.syncs.failure = err
	r.mu.Unlock()
	return r.invalidateContent(err)
}

// syncAtOnce syncs the disks concurrently, so that they share the drive's cache flush.
func (r *Receiver) syncAtOnce(unsynced map[*undo.Disk]bool, logs bool) error {
	var names []string
	for name, disk := range r.opts.Disks {
		if logs || unsynced[disk] {
			names = append(names, name)
		}
	}
	sync := (*undo.Disk).SyncImage
	if logs {
		sync = (*undo.Disk).Sync
	}
	syncDisk := func(name string) error {
		if err := sync(r.opts.Disks[name]); err != nil {
			return fmt.Errorf("flush replica disk %s: %w", name, err)
		}
		return nil
	}
	if len(names) == 1 { // waking a goroutine would delay the commit
		return syncDisk(names[0])
	}

	var syncs errgroup.Group
	for _, name := range names {
		syncs.Go(func() error { return syncDisk(name) })
	}
	return syncs.Wait()
}

// sync makes the writes up to position durable, and keeps the owner from timing out meanwhile.
func (s *session) sync(position int64) error {
	s.syncing.Add(1)
	defer s.syncing.Add(-1)
	return s.r.syncForOwner(position)
}

// syncAll makes all applied frames durable, which the next ack reports.
func (s *session) syncAll() error {
	id := s.applied.Load()
	written, _, _ := s.r.position()
	if err := s.sync(written); err != nil {
		return err
	}
	for old := s.synced.Load(); old < id && !s.synced.CompareAndSwap(old, id); {
		old = s.synced.Load()
	}
	return nil
}

// applyChange applies a change, once the unsynced writes are within their limit.
func (s *session) applyChange(c change) error {
	written, synced, limit := s.r.position()
	if written-synced >= limit {
		if err := s.sync(written - limit + 1); err != nil {
			return err
		}
	} else if written-synced >= limit/2 {
		s.wakeSyncLoop()
	}
	err := s.r.apply(s.streamID, func() error {
		s.r.syncs.record(c)
		return c.apply()
	})
	if err == nil && len(c.data) >= minWriteBack {
		c.disk.StartWriteBack(c.off, c.length)
	}
	return err
}

func (s *session) handleFlush(ctx context.Context, body []byte) error {
	var m Flush
	if err := decode(body, &m); err != nil {
		return err
	}
	if m.ID != s.lastID+1 {
		return fmt.Errorf("%w: frame %d after %d", errMessage, m.ID, s.lastID)
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	s.lastID = m.ID
	if m.Barrier {
		if err := s.syncAll(); err != nil {
			return err
		}
		return s.markApplied(m.ID)
	}
	// Later writes need not wait, because the guest issued them before its flush has completed.
	s.applied.Store(m.ID)
	s.syncWanted.Store(true)
	s.wakeSyncLoop()
	return nil
}

func (s *session) wakeSyncLoop() {
	select {
	case s.syncWake <- struct{}{}:
	default:
	}
}

// syncLoop syncs when the owner waits for that, or when half of the unsynced limit is used. Requests that
// arrive during a sync share the next one.
func (s *session) syncLoop(ctx context.Context) error {
	for {
		select {
		case <-s.syncWake:
		case <-ctx.Done():
			return nil
		}
		wanted := s.syncWanted.Swap(false)
		if written, synced, limit := s.r.position(); !wanted && written-synced < limit/2 {
			continue
		}
		if err := s.syncAll(); err != nil {
			return err
		}
		if err := s.sendAck(wanted); err != nil {
			return err
		}
	}
}

// flushLoop flushes applied writes every FlushInterval. When the frames pause, the owner may have
// failed, so the loop flushes the undo logs too. It ends the session if the owner has gone silent.
func (s *session) flushLoop(ctx context.Context) error {
	tick := time.NewTicker(s.r.opts.FlushInterval)
	defer tick.Stop()
	preparedAt, _, _ := s.r.position() // of the last write before the last syncForFailover
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		if s.r.isOwnerSilent(time.Now()) {
			return errSilentOwner
		}
		var err error
		written, _, _ := s.r.position()
		if written != preparedAt && time.Since(time.Unix(0, s.r.lastFrame.Load())) >= s.r.opts.FlushInterval/4 {
			preparedAt = written
			err = s.r.syncForFailover()
		} else {
			err = s.r.Sync()
		}
		if err != nil {
			return err
		}
	}
}
