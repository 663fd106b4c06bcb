package repository

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// LockState is what a complete Renew has achieved. It spares the next one, on any host, a request for each file.
type LockState struct {
	Until       time.Time // the files are locked at least until then
	Listed      time.Time // later files are not covered
	KeepsHidden bool      // the deleted and replaced files are covered too
	Overwritten int       // how many files have another content than they were written with
}

// covers reports whether a version is known to be locked until then. A server may date a version by the start of its upload.
func (s LockState) covers(v version, until time.Time) bool {
	return !s.Until.Before(until) && v.written.Before(s.Listed.Add(-requestTimeout))
}

// inUse returns the versions that the repository may need. Whoever overwrites a pack must not end the lock of the original.
func (h history) inUse() history {
	switch {
	case h.latest().isMarker:
		return nil
	case isWrittenOnce(h[0].name):
		return h.contents()
	}
	return h[len(h)-1:]
}

// isOverwritten tells a forged file from an upload that was repeated, whose ETag may differ too.
func (h history) isOverwritten() bool {
	versions := h.inUse()
	return slices.ContainsFunc(versions, func(v version) bool {
		return v.etag != versions[0].etag && v.written.Sub(versions[0].written) > requestTimeout
	})
}

// Renew locks every file of the repository for at least the period, whoever has written it. last is the result of an earlier
// call, or zero. keepsHidden extends the locks of deleted and replaced files too, for a repository that misses some.
func (b *LockedBucket) Renew(ctx context.Context, last LockState, keepsHidden bool) (LockState, error) {
	select {
	case b.renewing <- struct{}{}:
		defer func() { <-b.renewing }()
	case <-ctx.Done():
		return last, ctx.Err()
	}

	var groups [][]history
	var listed time.Time
	for _, prefix := range restorePrefixes {
		histories, err := b.histories(ctx, prefix)
		if err != nil {
			return last, err
		}
		if len(groups) == 0 {
			listed = b.clock.read().server
		}
		groups = append(groups, histories)
	}
	now, err := b.clock.agreed()
	if err != nil {
		return last, err
	}

	done := last
	if now.Before(last.Listed) || (keepsHidden && !last.KeepsHidden) {
		done = LockState{}
	}
	next := LockState{Until: lockEnd(now, b.period), Listed: listed, KeepsHidden: keepsHidden}
	r := renewal{bucket: b, now: now, until: next.Until}
	for _, histories := range slices.Backward(groups) { // so that no record is locked for longer than its packs
		var due []version
		for _, h := range histories {
			versions := h.inUse()
			if keepsHidden {
				versions = h.contents()
			}
			if h.isOverwritten() {
				next.Overwritten++
			}
			for _, v := range versions {
				if !done.covers(v, next.Until) {
					due = append(due, v)
				}
			}
		}

		err := r.extendAll(ctx, due)
		if err != nil && !errors.Is(err, errTooManyRefusals) {
			return last, err
		}
	}
	if r.firstRefusal != nil {
		return last, r.firstRefusal
	}

	b.forgetCovered(next)
	return next, nil
}

func (b *LockedBucket) forgetCovered(state LockState) {
	for key, value := range b.known.Range {
		if state.covers(version{written: value.(knownLock).written}, state.Until) {
			b.known.Delete(key)
		}
	}
}

// maxRefusals ends the renewal of one kind of files if the server does not permit it. A few bad files must not keep the others
// from being locked.
const maxRefusals = 20

var errTooManyRefusals = errors.New("too many refusals")

// renewal extends locks to one time.
type renewal struct {
	bucket *LockedBucket
	now    time.Time
	until  time.Time

	governed atomic.Int64 // counts the versions that stay in governance mode

	mu           sync.Mutex
	refusals     int // among the present kind of files
	firstRefusal error
}

// extendAll also reads one lock back, because a server may accept what it does not implement.
func (r *renewal) extendAll(ctx context.Context, versions []version) error {
	if len(versions) == 0 {
		return nil
	}

	r.refusals = 0
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxParallelRequests)
	for _, v := range versions {
		if groupCtx.Err() != nil {
			break
		}
		group.Go(func() error { return r.judge(groupCtx, v, r.extend(groupCtx, v)) })
	}
	err := errors.Join(group.Wait(), ctx.Err())
	if err != nil {
		return err
	}

	sample := slices.MaxFunc(versions, func(a, b version) int { return a.written.Compare(b.written) })
	err = r.bucket.checkLocked(ctx, sample, r.until)
	if err != nil && !isGoverned(err) {
		r.bucket.known.Clear()
	}
	return r.judge(ctx, sample, err)
}

func (r *renewal) extend(ctx context.Context, v version) error {
	key := versionKey{v.name, v.id}
	stored, _ := r.bucket.known.Load(key)
	known, _ := stored.(knownLock)
	if !known.until.Before(r.until) {
		return nil
	}
	if known.governedUntil.After(r.now) && r.governed.Load() >= maxRefusals { // the key's rights have not changed
		return &governedError{known.governedUntil}
	}

	err := r.bucket.extend(ctx, v, r.until)
	if err == nil {
		r.bucket.known.Store(key, knownLock{until: r.until, written: v.written})
	}
	if governed, ok := errors.AsType[*governedError](err); ok {
		r.governed.Add(1)
		r.bucket.known.Store(key, knownLock{written: v.written, governedUntil: governed.until})
	}
	return err
}

func isGoverned(err error) bool {
	_, ok := errors.AsType[*governedError](err)
	return ok
}

// judge returns an error if no further request should follow.
func (r *renewal) judge(ctx context.Context, v version, err error) error {
	if errors.Is(err, ErrNotFound) { // an audit tells whether the file is missed
		return nil
	}
	if !isRefusal(ctx, err) {
		return err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if !isGoverned(err) { // that says nothing about the other files
		r.refusals++
	}
	if r.firstRefusal == nil {
		r.firstRefusal = fmt.Errorf("lock %s: %w", v.name, err)
	}
	if r.refusals < maxRefusals {
		return nil
	}
	return errTooManyRefusals
}
