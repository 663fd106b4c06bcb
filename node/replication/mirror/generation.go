package mirror

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/replication/ledger"
)

// generationInterval is how often, while the guest writes, both hosts flush their disks and store a
// new generation ID in their ledgers. A resync after a crash starts from the last generation.
const generationInterval = 30 * time.Second

// RequestNewDataGeneration asks both hosts to flush their disks and store a new generation ID in
// their ledgers. It does not wait, and does nothing while the peer is disconnected.
func (r *Replicator) RequestNewDataGeneration() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link != nil {
		r.link.requestGeneration()
	}
}

// AwaitFirstDataGeneration waits for the end of the current connection's first attempt to store a
// common generation ID in both hosts' ledgers. It returns at once if the peer is disconnected or
// either host has no ledger.
func (r *Replicator) AwaitFirstDataGeneration(ctx context.Context) {
	r.mu.Lock()
	l := r.link
	r.mu.Unlock()
	if l != nil && r.opts.Ledger != nil && l.peer.Ledger != nil {
		select {
		case <-l.established:
		case <-ctx.Done():
		}
	}
}

func (l *link) requestGeneration() {
	select {
	case l.renew <- struct{}{}:
	default:
	}
}

// renewGenerations makes both hosts flush their disks and store a new generation ID in their
// ledgers, which shortens a later resync. It does so when the peer connects, and then periodically
// or on request.
func (l *link) renewGenerations() error {
	diskLedger, report := l.r.opts.Ledger, l.peer.Ledger
	if diskLedger == nil || report == nil {
		return nil
	}
	if l.peer.PrecedesAdoption && !l.awaitAdoption() {
		return nil
	}
	ticker := time.NewTicker(generationInterval)
	defer ticker.Stop()
	lossy, passed := report.Lossy, report.Snapshots
	for first := true; ; first = false {
		tracked := diskLedger.SnapshotIDsForPartner()
		missing := slices.DeleteFunc(slices.Clone(tracked), func(id string) bool { return slices.Contains(passed, id) })
		if first || len(missing) > 0 || !diskLedger.AreBothCopiesFlushed() {
			done, err := l.renewGeneration(lossy, missing)
			if err != nil {
				return fmt.Errorf("start a new generation of the disks: %w", err)
			}
			if done {
				lossy, passed = false, tracked
			}
		}
		if first {
			close(l.established)
		}
		select {
		case <-l.ctx.Done():
			return nil
		case <-l.renew:
		case <-ticker.C:
		}
	}
}

// awaitAdoption waits for AdoptMirrorJobs. It returns false if the link ends first.
func (l *link) awaitAdoption() bool {
	for {
		l.r.mu.Lock()
		isAdopted, changed := l.r.mirrored, l.r.changed
		l.r.mu.Unlock()
		if isAdopted {
			return true
		}
		select {
		case <-changed:
		case <-l.ctx.Done():
			return false
		}
	}
}

// renewGeneration makes both hosts flush their disks and store a new generation. It returns false
// if the ledger was invalidated meanwhile or a mirror has failed.
func (l *link) renewGeneration(lossy bool, snapshots []string) (done bool, err error) {
	r, diskLedger := l.r, l.r.opts.Ledger
	// Do not send the snapshots' changed blocks after a mirror job has failed: a snapshot may then
	// contain writes that never reached the replica.
	if len(snapshots) > 0 && r.opts.CheckMirrors != nil && r.opts.CheckMirrors(l.ctx) != nil {
		return false, nil
	}
	r.CopyOutOfSyncMapToLedger()
	generation, err := diskLedger.PrepareGeneration()
	if err != nil {
		return false, err
	}
	r.mu.Lock()
	proposal := diskLedger.ProposeGeneration(generation, r.outOfSync(), lossy, snapshots)
	if proposal != nil {
		l.push(frame{KindGenerationProposal, proposal})
	}
	r.mu.Unlock()
	if proposal == nil {
		return false, nil
	}
	flushErr := diskLedger.FlushImages()
	select {
	case <-l.ctx.Done():
		return false, nil
	case accepted := <-l.accepted:
		if accepted != generation {
			return false, fmt.Errorf("%w: the replica has accepted another generation", errMessage)
		}
	}
	if flushErr != nil { // a disk relocation may have just deleted the file; retry later
		r.log.Warn("cannot flush the disks for a new generation", "error", flushErr)
		return false, diskLedger.DropGeneration(flushErr.Error())
	}
	return true, diskLedger.ConfirmGeneration(generation)
}

func (l *link) deliverAccepted(m DataGenerationAccepted) error {
	select {
	case l.accepted <- m.Generation:
		return nil
	default:
		return fmt.Errorf("%w: a generation was accepted twice", errMessage)
	}
}

// queueProposal handles the owner's proposal of a new ledger generation, in order with the writes
// in the stream. acceptGenerations does the flush, so that the flush does not delay writes.
func (s *session) queueProposal(ctx context.Context, body []byte) error {
	p := new(ledger.DataGenerationProposal)
	if err := decode(body, p); err != nil {
		return err
	}
	if s.r.opts.Ledger == nil || p.Generation == "" {
		return fmt.Errorf("%w: a proposal that the replica cannot store", errMessage)
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	if err := s.r.apply(s.streamID, func() error { return s.r.opts.Ledger.MergeProposedChangedBlocks(p) }); err != nil {
		return err
	}
	select {
	case s.proposals <- p:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// acceptGenerations stores each proposed generation and replies to the owner.
func (s *session) acceptGenerations(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-s.proposals:
			if err := s.r.acceptGeneration(s.streamID, p.Generation); err != nil {
				return err
			}
			if err := s.stream.Send(KindGenerationAccepted, &DataGenerationAccepted{p.Generation}); err != nil {
				return fmt.Errorf("tell the owner that a generation is stored: %w", err)
			}
		}
	}
}

// acceptGeneration flushes the disks and stores a generation, unless the stream was replaced.
func (r *Receiver) acceptGeneration(streamID uint64, generation string) error {
	if err := r.Sync(); err != nil {
		return err
	}
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	current := r.streamID == streamID
	r.mu.Unlock()
	if !current {
		return errStopped
	}
	accepted, err := r.opts.Ledger.AcceptGeneration(generation)
	if err == nil && !accepted {
		err = errStopped
	}
	return err
}

// observeDisks makes the ledger record every change to the replica's disks.
func (r *Receiver) observeDisks() {
	diskLedger := r.opts.Ledger
	r.opts.StateFile.ledger = diskLedger
	for name, disk := range r.opts.Disks {
		disk.SetWriteObserver(func(off, length int64, undone bool) {
			if undone {
				diskLedger.RecordUnreplicatedWrite(name, off, length)
			} else {
				diskLedger.RecordWrite(name, off, length)
			}
		})
	}
}

// PrepareForStream prepares the replica for a replication stream. It returns the description of the
// replica that the owner passes to Replicator.AttachStream.
func (r *Receiver) PrepareForStream() (ReplicaInfo, error) {
	if err := r.Sync(); err != nil { // an earlier release may have left writes that no flush has ordered
		return ReplicaInfo{}, err
	}
	if _, err := r.opts.StateFile.MarkDirty(); err != nil {
		return ReplicaInfo{}, err
	}
	peer := ReplicaInfo{Replica: r.opts.StateFile.ContentID()}
	if diskLedger := r.opts.Ledger; diskLedger != nil {
		sizes := map[string]int64{}
		for name, disk := range r.opts.Disks {
			sizes[name] = disk.Size()
		}
		diskLedger.SetDiskSizes(sizes)
		peer.Ledger = diskLedger.ReplicaResyncState()
	}
	return peer, nil
}
