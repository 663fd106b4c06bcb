package repository

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// ErrPastIsReadOnly refuses a change of a PastBucket. It matches fs.ErrPermission.
var ErrPastIsReadOnly error = accessDeniedError{errors.New("the target shows its bucket as of an earlier time, and is read-only")}

// PastBucket is a read-only Backend that shows a bucket with versioning as it was at an earlier time.
type PastBucket struct {
	bucket *S3Backend
	asOf   time.Time

	mu    sync.Mutex
	files map[string]version // nil until the bucket has been listed
}

// AsOf returns the bucket as it was at a time of the server's clock.
func (b *S3Backend) AsOf(at time.Time) *PastBucket { return &PastBucket{bucket: b, asOf: at} }

func (p *PastBucket) String() string {
	return p.bucket.String() + " as of " + p.asOf.UTC().Format(time.RFC3339)
}

// versionAsOf returns the version that a reader of the past gets, if any.
func (h history) versionAsOf(at time.Time) (_ version, exists bool) {
	past := slices.DeleteFunc(slices.Clone(h), func(v version) bool { return v.written.After(at) })
	contents := past.contents()
	switch {
	case len(contents) == 0:
		return version{}, false
	case past.latest().isMarker && !strings.HasPrefix(h[0].name, packsDir): // a pack does no harm, and may have been hidden too early
		return version{}, false
	case isWrittenOnce(h[0].name):
		return contents[0], true
	}
	return contents.latest(), true
}

// list reads the versions once, because nobody can add to the past.
func (p *PastBucket) list(ctx context.Context) (map[string]version, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.files != nil {
		return p.files, nil
	}

	files := map[string]version{}
	for _, prefix := range restorePrefixes {
		histories, err := p.bucket.histories(ctx, prefix)
		if err != nil {
			return nil, err
		}
		for _, h := range histories {
			v, exists := h.versionAsOf(p.asOf)
			if exists {
				files[v.name] = v
			}
		}
	}

	now := p.bucket.clock.read().server
	if p.asOf.After(now) {
		return nil, fmt.Errorf("%s: that time has not come yet, because the server's clock shows %s", p, now.UTC().Format(time.RFC3339))
	}
	if files[headerFile].name == "" && files[headerCopyFile].name == "" {
		return nil, fmt.Errorf("%s has no repository: check the URL, and choose a time after the first backup whose locks have not ended", p)
	}
	p.files = files
	return files, nil
}

// Get implements Backend.
func (p *PastBucket) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	files, err := p.list(ctx)
	if err != nil {
		return nil, err
	}

	v, exists := files[name]
	if !exists {
		return nil, fmt.Errorf("%w: %s has no %s", ErrNotFound, p, name)
	}
	return p.bucket.getVersion(ctx, name, v.id, offset, length)
}

// List implements Backend.
func (p *PastBucket) List(ctx context.Context, prefix string, visit func(name string, size int64) error) error {
	files, err := p.list(ctx)
	if err != nil {
		return err
	}

	for name, v := range files {
		if !strings.HasPrefix(name, prefix) {
			continue
		}
		err := visit(name, v.size)
		if err != nil {
			return err
		}
	}
	return nil
}

// InitLayout implements Backend.
func (p *PastBucket) InitLayout(context.Context, []string) error { return ErrPastIsReadOnly }

// Put implements Backend.
func (p *PastBucket) Put(context.Context, string, []byte) error { return ErrPastIsReadOnly }

// Remove implements Backend.
func (p *PastBucket) Remove(context.Context, string) error { return ErrPastIsReadOnly }
