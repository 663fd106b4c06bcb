package replica

import (
	"context"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
)

// Pre-copy data ("draft" in the protocol) consists of pages of the running guest, sent whenever the
// owner's buffer fills up. The pages are not from a single point in time, so they are never
// committed alone. The next checkpoint on the same stream continues in the same staging file, and
// its counts and checksum cover the chunks of both. If a page is sent twice, the last copy wins.

// Reserve checks that the peer has enough memory for a full image, before the first page is copied.
// See Outgoing.Outdated for outdated.
func (s *Sender) Reserve(ctx context.Context, outdated bool) (err error) {
	if s.root != 0 || s.draft != nil || s.needs != 0 || s.stream == nil {
		return nil
	}
	image := s.cfg.Copy.Image()
	needs, err := image.Allocated()
	// The exact size costs a pass over guest memory, so it is computed only if the peer has little
	// memory.
	if err == nil && s.room > 0 && (needs > s.room || s.displaces && 2*needs > s.room) {
		needs, err = image.NonZero(ctx)
	}
	if err != nil {
		return err
	}
	if s.room == 0 || needs <= s.room {
		s.needs = needs
		return nil
	}
	s.wantFull = false // a delta may fit once the guest is less busy
	if s.replaces {
		return fmt.Errorf("%w: a delta has outgrown the guest's memory, and the peer has %d of the %d MiB for a full image", errNoRoom, s.room>>20, needs>>20)
	}
	sequence, err := s.Number()
	if err != nil {
		return err
	}
	ctx, end := s.watched(ctx)
	defer end()
	b := s.header(sequence, outdated)
	b.Needs = needs
	return s.bounded(ctx, func() error { return s.offer(b) })
}

// IsNextFull reports whether the next checkpoint is a full image.
func (s *Sender) Full() bool { return s.root == 0 }

// CanFlush reports whether the peer accepts the buffer as pre-copy data. Release 74ae0454 accepts
// pre-copy data only for a full image, and only slightly more than one pass of it.
func (s *Sender) CanFlush() bool {
	return s.stream != nil && (s.precopy || s.drafts && s.root == 0 && !s.overflows())
}

// FallBackToFull abandons a delta in favour of a full image if the peer accepts pre-copy data for
// full images. It reports whether it did so.
func (s *Sender) PreferFull() bool {
	if !s.drafts || s.root == 0 {
		return false
	}
	s.restart()
	return true
}

// precopyExceedsRAM reports whether flushing the buffer would make the pre-copy data larger than
// guest memory.
func (s *Sender) overflows() bool {
	return s.draft != nil && int64(s.draft.Pages)*memory.PageSize+s.cfg.Copy.Buffer().Used() > s.cfg.Copy.Image().Size()
}

// Flush sends the buffer as pre-copy data for the next checkpoint. out.Sequence is 0 while the
// guest runs, and the checkpoint's sequence number during a pause. After an error the stream is
// closed.
func (s *Sender) Flush(ctx context.Context, out Outgoing) (err error) {
	if !s.CanFlush() {
		return fmt.Errorf("send the memory of the running guest: no stream takes it: %w", ErrLink)
	}
	if s.root != 0 && s.overflows() { // from here on, a full image needs less of the peer's memory
		s.wantFull = true
		s.restart()
		return nil
	}
	if s.draft == nil && out.Sequence == 0 {
		if out.Sequence, err = s.Number(); err != nil {
			return err
		}
	}
	ctx, end := s.watched(ctx)
	defer end()
	s.cfg.Share.begin(true)
	defer s.cfg.Share.end(true)
	began := time.Now()
	err = s.bounded(ctx, func() error {
		if s.draft == nil {
			s.draft = newOutflow(s.header(out.Sequence, out.Outdated))
			s.draft.begin.Draft, s.replaces = true, false
			s.progress.begin(max(uint64(s.needs)/memory.PageSize, s.cfg.Copy.Buffer().Pages().Pages()+s.cfg.Copy.Pending()))
			if err := s.begin(s.draft.begin); err != nil {
				return err
			}
		}
		flow := s.draft
		s.resume(flow)
		flow.bulk, flow.urgent = true, out.Urgent
		defer func() {
			flow.took, flow.waited, flow.rested = flow.took+time.Since(began), flow.waited+s.pace.waited, time.Now()
		}()
		return s.sendPages(ctx, flow)
	})
	if err != nil {
		return fmt.Errorf("send the memory of the running guest: %w", err)
	}
	return nil
}

// excludeIdleTime keeps the time between two flushes out of the measured link speed.
func (s *Sender) resume(flow *outflow) {
	if !flow.rested.IsZero() {
		s.pays.idle(time.Since(flow.rested))
	}
}

// abandonPrecopy discards the pre-copy data of an open transfer, if there is any.
func (in *receiver) abandonDraft() error {
	if !in.drafted() {
		return nil
	}
	in.open, in.refusal = false, nil
	return in.drop()
}

// continueFromPrecopy makes the received pre-copy data the start of checkpoint b.
func (in *receiver) goOn(ctx context.Context, b Begin) error {
	if b.Base != in.begin.Base || b.Base != 0 && b.Root != in.begin.Root || b.Epoch != in.begin.Epoch || b.RAMSize != in.begin.RAMSize {
		return fmt.Errorf("checkpoint %d/%d does not go on from draft %d/%d: %w", b.Epoch, b.Sequence, in.begin.Epoch, in.begin.Sequence, errProtocol)
	}
	if in.begin = b; in.refusal == nil {
		in.refusal = in.staged.become(ctx, in.replica, b)
	}
	if in.refusal != nil {
		return in.drop()
	}
	return nil
}

// convertToCheckpoint admits checkpoint b and assigns the staged pre-copy data to it.
func (s *staged) become(ctx context.Context, r *Replica, b Begin) error {
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if err := r.stillGood(s); err != nil {
		return err
	}
	admit := r.note
	if b.Sequence == s.begin.Sequence { // the transfer started during this checkpoint's own pause
		admit = r.admit
	}
	if err := admit(b); err != nil {
		return err
	}
	if r.cfg.Room != nil && r.cfg.Room() < 0 {
		return fmt.Errorf("%w: this host is short of it", errNoRoom)
	}
	r.foldAbandoned(b)
	s.begin, s.bytes = b, 0
	return nil
}
