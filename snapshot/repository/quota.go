package repository

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

// quotaPrefix is the directory of the packs, the only files that count towards the quota.
const quotaPrefix = "packs/"

// recountInterval is how long a measurement of the used space stays valid. It must be repeated,
// because other hosts write to the backend too.
const recountInterval = 10 * time.Minute

// QuotaBackend is a Backend that limits the total size of its packs.
type QuotaBackend struct {
	Backend
	limit int64
	// ExemptsPrunes lets a prune exceed the limit while it rewrites packs, so that a full repository can shrink.
	ExemptsPrunes bool

	mu      sync.Mutex
	used    int64
	counted time.Time // zero forces a recount
}

// NewQuotaBackend returns a backend whose Put fails with ErrFull if the total size of the packs
// would exceed the limit.
func NewQuotaBackend(backend Backend, limitBytes int64) *QuotaBackend {
	return &QuotaBackend{Backend: backend, limit: limitBytes}
}

// UsedBytes returns the total size of the packs in bytes.
func (p *QuotaBackend) UsedBytes(ctx context.Context) (int64, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	err := p.count(ctx, recountInterval)
	return p.used, err
}

// count measures the usage unless the last measurement is younger than maxAge. The caller must hold
// p.mu.
func (p *QuotaBackend) count(ctx context.Context, maxAge time.Duration) error {
	if !p.counted.IsZero() && time.Since(p.counted) < maxAge {
		return nil
	}
	used := int64(0)
	if err := p.Backend.List(ctx, quotaPrefix, func(_ string, size int64) error { used += size; return nil }); err != nil {
		return err
	}
	p.used, p.counted = used, time.Now()
	return nil
}

// Put implements Backend.
func (p *QuotaBackend) Put(ctx context.Context, name string, data []byte) error {
	if !strings.HasPrefix(name, quotaPrefix) {
		return p.Backend.Put(ctx, name, data)
	}
	size := int64(len(data))
	if err := p.reserve(ctx, size); err != nil {
		return err
	}
	err := p.Backend.Put(ctx, name, data)
	if err != nil {
		p.invalidateCount()
	}
	return err
}

// reserve adds size bytes to the usage, or returns ErrFull if they exceed the quota.
func (p *QuotaBackend) reserve(ctx context.Context, size int64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.count(ctx, recountInterval); err != nil {
		return err
	}
	if p.used+size > p.limit { // measure again before refusing, because packs may have been removed
		if err := p.count(ctx, time.Second); err != nil {
			return err
		}
	}
	if p.used+size > p.limit && (!p.ExemptsPrunes || ctx.Value(pruneKey{}) == nil) {
		return fmt.Errorf("%w: %s holds %d MiB, and its limit is %d MiB", ErrFull, p, p.used>>20, p.limit>>20)
	}
	p.used += size
	return nil
}

func (p *QuotaBackend) invalidateCount() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.counted = time.Time{}
}

// Remove implements Backend.
func (p *QuotaBackend) Remove(ctx context.Context, name string) error {
	if strings.HasPrefix(name, quotaPrefix) {
		defer p.invalidateCount()
	}
	return p.Backend.Remove(ctx, name)
}
