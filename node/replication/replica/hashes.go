package replica

import (
	"context"
	"errors"
	"fmt"

	"vmctl/ha/wire"
	"vmctl/vm/memory"
)

// ErrCompareUnavailable means that the replica's memory cannot be compared until after a later
// checkpoint.
var ErrCompareUnavailable = errors.New("the replica's memory is being replaced")

// adopt avoids sending all guest RAM again after an agent restart. It imports the hashes of the
// pages that the replica already has, so that the next checkpoint contains only the pages that
// differ.
func (s *Sender) adopt(ctx context.Context, ready ReceiverHandshake) error {
	for first, last := uint64(0), false; !last; {
		answer, err := s.listHashes(ctx, first)
		if err == nil && (answer.Sequence != ready.Sequence || answer.Root != ready.Root) {
			s.resetToFull()
			return nil
		}
		if err == nil {
			last, err = s.cfg.RAMCopier.ImportDestinationHashes(answer.List)
		}
		if err != nil {
			s.resetToFull()
			return err
		}
		first = answer.List.Next
	}
	s.root, s.base = ready.Root, ready.Sequence
	return nil
}

// RAMCompareResult is the result of comparing one batch of the replica's RAM. Pages and DifferingPages are
// page counts.
type RAMCompareResult struct {
	Pages, DifferingPages uint64
	NextBlock             uint64 // block at which the next batch starts
	ReachedEnd            bool
}

// CompareRAM checks one batch of the replica's RAM against what was sent to it, starting at the
// given block (0 for the first batch). Differing pages are sent with the next checkpoint.
func (s *Sender) CompareRAM(ctx context.Context, firstBlock uint64) (result RAMCompareResult, err error) {
	if s.stream == nil || s.root == 0 || s.precopyTransfer != nil || s.peerHasStalePrecopy {
		return result, ErrCompareUnavailable
	}
	answer, err := s.listHashes(ctx, firstBlock)
	if err != nil {
		return result, err
	}
	if answer.Sequence != s.base || answer.Root != s.root {
		return result, ErrCompareUnavailable
	}
	result.NextBlock = answer.List.Next
	result.Pages, result.DifferingPages, result.ReachedEnd, err = s.cfg.RAMCopier.VerifyDestinationHashes(answer.List)
	return result, err
}

func (s *Sender) listHashes(ctx context.Context, first uint64) (answer hashesMessage, err error) {
	if first == 0 {
		if _, err := s.NextSequence(); err != nil {
			return answer, err
		}
	}
	ctx, end := s.withIdleTimeout(ctx)
	defer end()
	err = s.withStream(ctx, func() error {
		req := listHashesMessage{Epoch: s.cfg.Epoch, Sequence: s.lastSequence.Load(), Key: memory.PageHashSeed(), First: first}
		if err := s.stream.Send(KindListHashes, req); err != nil {
			return err
		}
		kind, body, err := s.stream.Receive()
		if err != nil {
			return err
		}
		if kind != KindHashes {
			return fmt.Errorf("kind %d instead of hashes: %w", kind, errProtocol)
		}
		if err := wire.Decode(body, &answer); err != nil || answer.Sequence == 0 || answer.List.First == first {
			return err
		}
		return fmt.Errorf("hashes from block %d, not from %d: %w", answer.List.First, first, errProtocol)
	})
	if err != nil {
		return answer, fmt.Errorf("get the hashes of the replica's memory: %w", err)
	}
	return answer, nil
}

func (in *receiver) handleListHashes(ctx context.Context, body []byte) error {
	var req listHashesMessage
	if err := wire.Decode(body, &req); err != nil {
		return err
	}
	if in.open {
		return fmt.Errorf("hashes requested during a checkpoint: %w", errProtocol)
	}
	answer, err := in.replica.listHashes(ctx, req)
	if err != nil {
		return err
	}
	return in.stream.Send(KindHashes, answer)
}

func (r *Replica) listHashes(ctx context.Context, req listHashesMessage) (answer hashesMessage, err error) {
	if err := r.acquire(ctx); err != nil {
		return answer, err
	}
	defer r.release()
	c := r.rec.Commit
	if c == nil || !r.hasMemory || r.promoted || r.broken != nil || c.Begin.Epoch != req.Epoch || req.Epoch < r.floor.Load() {
		return answer, nil
	}
	// A previous agent's stream may still have a checkpoint staged or in transit. Prevent that
	// checkpoint from being committed.
	if r.highestStarted.isBefore(req.Epoch, req.Sequence) {
		r.highestStarted = beginMessage{Epoch: req.Epoch, Sequence: req.Sequence}
	}
	image, err := memory.OpenImage(r.ramPath(c.RAM), c.Begin.RAMSize)
	if err != nil {
		return answer, err
	}
	defer image.Close()
	answer.Sequence, answer.Root = c.Begin.Sequence, c.Begin.Root
	answer.List, err = image.ListPageHashes(req.Key, req.First)
	return answer, err
}
