package repository

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/errgroup"
)

// ErrNotFreed means that a server refuses to delete what no lock protects any more.
var ErrNotFreed = errors.New("the space of pruned data cannot be freed")

// ExpiryResult is the result of Expire.
type ExpiryResult struct {
	Freed  int64 // bytes that were deleted for good
	Locked int64 // bytes that the repository needs no more, but that are still locked
}

// unused returns the versions before those in use.
func (h history) unused() history {
	inUse := h.inUse()
	if len(inUse) == 0 {
		return h
	}
	return h[:slices.Index(h, inUse[0])]
}

// expired returns the versions whose locks have ended, oldest first. A delete marker goes last, or the file would return.
func (h history) expired(now time.Time, period time.Duration) history {
	unused := h.unused()
	if strings.HasPrefix(h[0].name, workDir) {
		return unused
	}

	for i, v := range unused {
		if !v.isMarker && now.Before(lockEnd(h[i+1].written, period)) {
			return unused[:i]
		}
	}
	return unused
}

// Expire deletes what was removed or replaced so long ago that its lock has ended. The caller must know that the repository
// misses no file, because Expire cannot tell who has removed one.
func (b *LockedBucket) Expire(ctx context.Context) (ExpiryResult, error) {
	var freed, locked atomic.Int64
	for _, prefix := range slices.Concat(restorePrefixes, []string{workDir}) {
		histories, err := b.histories(ctx, prefix)
		if err != nil {
			return ExpiryResult{}, err
		}
		now, err := b.clock.agreed()
		if err != nil {
			return ExpiryResult{}, err
		}

		group, groupCtx := errgroup.WithContext(ctx)
		group.SetLimit(maxParallelRequests)
		for _, h := range histories {
			group.Go(func() error {
				removed, err := b.removeInOrder(groupCtx, h.expired(now, b.period))
				freed.Add(removed.size())
				locked.Add(h.unused().size() - removed.size())
				return err
			})
		}
		err = group.Wait()
		if err != nil {
			return ExpiryResult{}, err
		}
	}
	return ExpiryResult{Freed: freed.Load(), Locked: locked.Load()}, nil
}

// removeInOrder stops at the first version that the server keeps. Its lock may stem from a longer period, or from the bucket's default.
func (b *LockedBucket) removeInOrder(ctx context.Context, versions history) (removed history, _ error) {
	for i, v := range versions {
		err := b.removeVersion(ctx, v)
		switch {
		case err == nil, errors.Is(err, ErrNotFound):
		case isRefusal(ctx, err) && b.isUnprotected(ctx, v):
			return versions[:i], fmt.Errorf("%w: delete %s: %w; give the access key s3:DeleteObjectVersion", ErrNotFreed, v.name, err)
		case isRefusal(ctx, err):
			return versions[:i], nil
		default:
			return versions[:i], err
		}
	}
	return versions, nil
}

// isUnprotected reports whether the server confirms that a version's lock has ended, and shows no legal hold.
func (b *LockedBucket) isUnprotected(ctx context.Context, v version) bool {
	if v.isMarker {
		return true
	}

	client := b.client.Load()
	_, end, err := client.GetObjectRetention(ctx, b.bucket, b.prefix+v.name, v.id)
	if err != nil || end == nil || end.Add(requestTimeout).After(b.clock.read().server) { // it may have ended since the refusal
		return false
	}

	hold, err := client.GetObjectLegalHold(ctx, b.bucket, b.prefix+v.name, minio.GetObjectLegalHoldOptions{VersionID: v.id})
	return err != nil || hold == nil || *hold != minio.LegalHoldEnabled // a version that never had one gives an error
}

func (h history) size() (bytes int64) {
	for _, v := range h {
		bytes += v.size
	}
	return bytes
}
