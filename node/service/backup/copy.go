package backup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// errSnapshotGone means that the snapshot to be copied was not found.
var errSnapshotGone = errors.New("the snapshot to be copied no longer exists")

// findLocalSnapshot returns the snapshot with the given ID from this node.
func (ts *Targets) findLocalSnapshot(ctx context.Context, id string) (snap snapshots.Located, err error) {
	store, err := ts.repos.local.Open(ctx)
	if err != nil {
		return snap, err
	}
	list, err := store.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return snapshots.Located{Snapshot: list[i], Store: store, Local: true}, nil
	}
	return snap, errors.Join(err, errSnapshotGone)
}

func (ts *Targets) copyToTarget(ctx context.Context, p records.BackupTarget, snap snapshots.Located,
	progress func(read int64),
) (created storedBackup, err error) {
	unlock, err := ts.lockTarget(ctx, p.Name)
	if err != nil {
		return created, err
	}
	defer unlock()
	list, _, err := ts.listReadable(ctx, p)
	if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.ID == snap.ID }); i >= 0 {
		return list[i], nil
	}
	if err != nil {
		return created, err
	}
	to, err := ts.repos.store(ctx, p)
	if err != nil {
		return created, err
	}
	source, err := ts.newProvenance(ctx, snap.VM, p.Name)
	if err != nil {
		return created, err
	}
	source.Sequence = nextSequence(list, snap.VM)
	source.Clock = nextClockStamp(ownBackups(list), snap.VM, offsite.ReadClock())
	text, err := json.Marshal(source)
	if err != nil {
		return created, err
	}
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	copied, err := snap.Store.CopyAsBackup(ctx, snap.Snapshot, to, string(text), func(read int64) { advance(read); progress(read) })
	if err != nil && errors.Is(context.Cause(ctx), errStalled) {
		err = errors.Join(errStalled, err)
	}
	return storedBackup{Snapshot: copied, target: p, store: to, provenance: source, origin: source.Origin}, err
}

// fetch copies a backup into the local snapshot store and verifies it. The copy reuses blocks that
// the store already has. If any of those are damaged, fetch repairs them from the backup target.
func (ts *Targets) fetch(ctx context.Context, found storedBackup, progress func(read int64)) (snap snapshot.Snapshot, err error) {
	local, err := ts.repos.local.Open(ctx)
	if err != nil {
		return snap, err
	}
	snap, reused, err := ts.download(ctx, found, local, progress)
	if err != nil {
		return snap, err
	}
	if _, err = local.VerifyReused(ctx, snap.Key, reused, progress); !errors.Is(err, repository.ErrDamaged) {
		return snap, err
	}
	if err := local.Repair(ctx, found.store); err != nil {
		return snap, err
	}
	snap, _, err = ts.download(ctx, found, local, progress) // copy again, in case the local snapshot record was damaged
	return snap, err
}

// download copies a backup into the local store, unless the store already has the snapshot.
func (ts *Targets) download(
	ctx context.Context, found storedBackup, to *snapshot.Store, progress func(read int64),
) (snapshot.Snapshot, repository.ReusedRanges, error) {
	if snap, err := ts.findLocalSnapshot(ctx, found.ID); err == nil {
		return snap.Snapshot, nil, nil
	}
	unlock, err := ts.lockTarget(ctx, found.target.Name)
	if err != nil {
		return snapshot.Snapshot{}, nil, err
	}
	defer unlock()
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	return found.store.Download(ctx, found.Snapshot, to, func(read int64) { advance(read); progress(read) })
}

// verifyInTarget reads the entire backup from its target, because a local copy proves nothing about
// the target. failed describes any damage; an error means that the result is unknown.
func (ts *Targets) verifyInTarget(ctx context.Context, found storedBackup, progress func(read int64)) (failed string, err error) {
	unlock, err := ts.lockTarget(ctx, found.target.Name)
	if err != nil {
		return "", err
	}
	defer unlock()
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	_, err = found.store.VerifyWithProgress(ctx, found.Key, func(read int64) { advance(read); progress(read) })
	if ctx.Err() != nil {
		return "", context.Cause(ctx)
	}
	if !errors.Is(err, repository.ErrDamaged) || errors.Is(err, repository.ErrUnreachable) {
		return "", err
	}
	if _, err := found.store.Get(ctx, found.Key); err != nil && !errors.Is(err, repository.ErrDamaged) { // the backup was pruned during the read
		return "", err
	}
	reason, _, _ := strings.Cut(err.Error(), "\n")
	return fmt.Sprintf("%starget %s, which `vmctl backup check %[2]s --read-data` may repair: %s", damagedPrefix, found.target.Name, reason), nil
}

// stallTimeout is how long a copy may make no progress before it is aborted and retried. It must exceed the time that a
// slow link needs for one file.
const stallTimeout = 15 * time.Minute

// errStalled means that a transfer made no progress although the target reported no error.
var errStalled = fmt.Errorf("%w: no progress for %v", repository.ErrUnreachable, stallTimeout)

// withStallTimeout returns a context that is cancelled with errStalled when a transfer makes no
// progress for stallTimeout. Call advance with the bytes read so far, and with -1 to release the
// context.
func withStallTimeout(ctx context.Context) (_ context.Context, advance func(read int64)) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(stallTimeout, func() { cancel(errStalled) })
	var mu sync.Mutex
	last := int64(-1)
	return ctx, func(read int64) {
		mu.Lock()
		defer mu.Unlock()
		switch {
		case read < 0:
			timer.Stop()
			cancel(nil)
		case read != last:
			last = read
			timer.Reset(stallTimeout)
		}
	}
}

// lockTarget allows one transfer per target at a time. It waits for the target's lock, or until ctx is cancelled.
func (ts *Targets) lockTarget(ctx context.Context, name string) (unlock func(), err error) {
	stored, _ := ts.locks.LoadOrStore(name, make(chan struct{}, 1))
	lock := stored.(chan struct{})
	select {
	case lock <- struct{}{}:
		return func() { <-lock }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
