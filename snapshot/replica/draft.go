package replica

import (
	"context"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
)

// A draft is the memory of a running guest, sent part by part as it is copied: the link does not
// wait for the copy, and the checkpoint that follows has only what has changed since. A draft
// is of no instant, so it is never committed. The next full image on the same stream goes on in
// its file, and counts and checks the chunks of both.

// Drafts tells whether a draft is due for an image of up to so many bytes. A peer that has a
// checkpoint, or little room, is first told how many exactly.
func (s *Sender) Drafts(most int64) bool {
	return s.stream != nil && s.drafts && s.root == 0 && s.draft == nil && (s.room == 0 || most <= s.room)
}

// Draft sends one. follow brings all memory into the shadow, and calls its argument for each part
// that is there. After an error the stream is gone.
func (s *Sender) Draft(ctx context.Context, most int64, outdated bool, follow func(context.Context, func(memory.Range) error) error) error {
	sequence, err := s.Number()
	if err != nil {
		return err
	}
	ctx, end := s.watched(ctx)
	defer end()
	s.settle(false)
	s.cfg.Share.begin(true)
	defer s.cfg.Share.end(true)
	b := Begin{Epoch: s.cfg.Epoch, Sequence: sequence, Root: sequence, Draft: true, Needs: most, Outdated: outdated, RAMSize: s.cfg.Shadow.Size(), Spec: s.cfg.Spec}
	began, out := time.Now(), newOutflow(true)
	s.progress.begin(uint64(most) / memory.PageSize)
	err = s.bounded(ctx, func() error {
		if err := s.begin(b); err != nil {
			return err
		}
		return follow(ctx, func(part memory.Range) error {
			defer s.unproved.Reset()
			s.idle.Reset(s.cfg.AckTimeout) // a part may have nothing to send
			if err := s.cfg.Shadow.MarkPart(s.unproved, part); err != nil {
				return err
			}
			s.delta.Drop(part)
			return s.sendPages(ctx, b, out, true)
		})
	})
	if err != nil {
		return fmt.Errorf("send the memory of the running guest: %w", err)
	}
	out.took, out.waited = time.Since(began), s.pace.waited
	s.draft = out
	return nil
}

// goOn makes the draft that has come in the beginning of a full image.
func (in *receiver) goOn(ctx context.Context, b Begin) error {
	if b.Base != 0 || b.Draft || b.Epoch != in.begin.Epoch || b.RAMSize != in.begin.RAMSize {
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

// become admits the image that a draft is to be.
func (s *staged) become(ctx context.Context, r *Replica, b Begin) error {
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if err := r.stillGood(s); err != nil {
		return err
	}
	if err := r.note(b); err != nil {
		return err
	}
	if r.cfg.Room != nil && r.cfg.Room() < 0 {
		return fmt.Errorf("%w: this host is short of it", errNoRoom)
	}
	r.foldAbandoned(b)
	s.begin, s.bytes = b, 0
	return nil
}
