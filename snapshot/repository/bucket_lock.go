package repository

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"

	"vmctl/vm/wait"
)

// LockedBucket is a Backend that protects its files with S3 object lock in compliance mode. Remove only hides a file.
type LockedBucket struct {
	*S3Backend
	period time.Duration

	renewing chan struct{} // full during Renew
	known    sync.Map      // versionKey -> knownLock, for the versions that no LockState covers yet
}

type versionKey struct{ name, id string }

// knownLock is a lock that this process has set, or else one in governance mode that it could not replace.
type knownLock struct{ until, written, governedUntil time.Time }

// WithLock returns the bucket with locks that reach at least period into the future, as long as Renew is called.
func (b *S3Backend) WithLock(period time.Duration) *LockedBucket {
	return &LockedBucket{S3Backend: b, period: period, renewing: make(chan struct{}, 1)}
}

// lockEnd returns when a lock ends that is set now. It advances in steps of a quarter of the period, so all hosts agree
// on it, and a file costs one request for each step. A twelfth of the period is left for the renewal.
func lockEnd(now time.Time, period time.Duration) time.Time {
	step := period / 4
	return now.Truncate(step).Add(step + period + period/12).Truncate(time.Second)
}

// InitLayout creates the bucket with object lock if it does not exist.
func (b *LockedBucket) InitLayout(ctx context.Context, _ []string) error {
	return b.ensureBucket(ctx, minio.MakeBucketOptions{ObjectLocking: true})
}

// Put uploads a file with its lock. A file that cannot be locked is better than none, so Put stores it anyway, and
// Renew locks it or tells why it cannot.
func (b *LockedBucket) Put(ctx context.Context, name string, data []byte) error {
	now, err := b.clock.agreed()
	if err != nil || strings.HasPrefix(name, workDir) {
		return b.S3Backend.Put(ctx, name, data)
	}

	until := lockEnd(now, b.period)
	id, err := b.putVersion(ctx, name, data, until)
	if isRefusal(ctx, err) {
		return b.S3Backend.Put(ctx, name, data)
	}
	if err == nil {
		b.known.Store(versionKey{name, id}, knownLock{until: until, written: now})
	}
	return err
}

// isRefusal reports whether the server has answered a request, and declined it.
func isRefusal(ctx context.Context, err error) bool {
	return err != nil && ctx.Err() == nil && !errors.Is(err, ErrUnreachable) && !errors.Is(err, ErrFull)
}

// ErrNoObjectLock means that a bucket does not lock objects.
var ErrNoObjectLock = errors.New("object lock does not work")

// CheckEnabled fails if the bucket exists without object lock. It changes nothing.
func (b *LockedBucket) CheckEnabled(ctx context.Context) error {
	var state string
	err := b.withRetry(ctx, func(ctx context.Context) (err error) {
		state, _, _, _, err = b.client.Load().GetObjectLockConfig(ctx, b.bucket)
		return err
	})
	answer, _ := errors.AsType[minio.ErrorResponse](err)
	switch {
	case errors.Is(err, errNoBucket):
		return nil
	case answer.Code == codeNoLockConfiguration, answer.StatusCode == http.StatusNotImplemented, err == nil && state != "Enabled":
		return fmt.Errorf("%w: it is not enabled for %s", ErrNoObjectLock, b)
	}
	return err
}

const (
	probeFile = workDir + "probe"
	probeLock = 10 * time.Minute
)

// CheckEnforced locks a small file as Put and Renew do, and fails if the server then lets it be deleted, or changes its date.
// It creates the bucket if necessary.
func (b *LockedBucket) CheckEnforced(ctx context.Context) error {
	err := b.InitLayout(ctx, nil)
	if err != nil {
		return err
	}
	now, err := b.clock.agreed()
	if err != nil {
		return err
	}

	err = b.probe(ctx, now.Add(probeLock))
	if isRefusal(ctx, err) {
		return fmt.Errorf("%w: %w", ErrNoObjectLock, err)
	}
	return err
}

func (b *LockedBucket) probe(ctx context.Context, until time.Time) error {
	id, err := b.putVersion(ctx, probeFile, []byte("probe"), until.Add(-time.Minute))
	if err != nil {
		return err
	}
	v := version{name: probeFile, id: id}
	uploaded, err := b.dateOf(ctx, v)
	if err != nil {
		return err
	}

	wait.Sleep(ctx, time.Second) // versions may be dated to the second
	err = b.extend(ctx, v, until)
	if err != nil {
		return err
	}

	err = b.removeVersion(ctx, v)
	if err != nil && !isRefusal(ctx, err) {
		return err
	}
	_, err = b.getVersion(ctx, probeFile, id, 0, 1)
	if errors.Is(err, ErrNotFound) {
		return fmt.Errorf("%s has deleted a locked file", b)
	}
	if err != nil {
		return err
	}

	dated, err := b.dateOf(ctx, v)
	if err != nil {
		return err
	}
	if dated.Sub(uploaded) >= time.Second {
		return fmt.Errorf("%s dates a file anew when its lock is extended, so it cannot be read as of an earlier time", b)
	}
	return b.Remove(ctx, probeFile)
}

// HasHeldSnapshots reports whether the bucket has a version of a snapshot's record, even a deleted one.
func (b *LockedBucket) HasHeldSnapshots(ctx context.Context) (bool, error) {
	histories, err := b.histories(ctx, snapshotsDir)
	if errors.Is(err, errNoBucket) {
		return false, nil
	}
	return slices.ContainsFunc(histories, func(h history) bool { return len(h.contents()) > 0 }), err
}

// extend makes a version's lock last until at least that time.
func (b *LockedBucket) extend(ctx context.Context, v version, until time.Time) error {
	refusal := b.putRetention(ctx, v, until, false)
	if !isRefusal(ctx, refusal) {
		return refusal
	}

	err := b.checkLocked(ctx, v, until)
	governed, isGoverned := errors.AsType[*governedError](err)
	switch {
	case err == nil: // a server refuses to shorten a lock
		return nil
	case !isGoverned:
		return refusal
	}

	// Some servers take even the change to the stricter mode for a bypass.
	err = b.putRetention(ctx, v, until, true)
	if isRefusal(ctx, err) {
		return governed
	}
	return err
}

func (b *LockedBucket) putRetention(ctx context.Context, v version, until time.Time, bypassesGovernance bool) error {
	return b.withRetry(ctx, func(ctx context.Context) error {
		options := minio.PutObjectRetentionOptions{
			Mode: new(minio.Compliance), RetainUntilDate: &until, VersionID: v.id, GovernanceBypass: bypassesGovernance,
		}
		return b.client.Load().PutObjectRetention(ctx, b.bucket, b.prefix+v.name, options)
	})
}

// governedError says that a version has a lock in governance mode, which a privileged key can lift.
type governedError struct{ until time.Time }

func (e *governedError) Error() string {
	return fmt.Sprintf("the bucket's default retention holds it in governance mode until %s, and the server refuses compliance mode; "+
		"wait until then, or give the access key s3:BypassGovernanceRetention until the backups are locked", e.until.UTC().Format(time.RFC3339))
}

// checkLocked asks the server whether a version is locked until at least that time.
func (b *LockedBucket) checkLocked(ctx context.Context, v version, until time.Time) error {
	var mode *minio.RetentionMode
	var end *time.Time
	err := b.withRetry(ctx, func(ctx context.Context) (err error) {
		mode, end, err = b.client.Load().GetObjectRetention(ctx, b.bucket, b.prefix+v.name, v.id)
		return err
	})
	switch {
	case err != nil:
		return err
	case *mode == minio.Governance && end != nil && end.After(b.clock.read().server):
		return &governedError{*end}
	case *mode != minio.Compliance || end == nil || end.Before(until):
		return fmt.Errorf("%s has not stored the lock of %s", b, v.name)
	}
	return nil
}
