package repository

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

// packs is where a repository has its content.
const packs = "packs/"

// countEvery is how long a count is good that nobody here has changed: other hosts write, too.
const countEvery = 10 * time.Minute

// BoundedPlace is one with a limit.
type BoundedPlace struct {
	Place
	limit int64

	mu      sync.Mutex
	used    int64
	counted time.Time // zero: it has to be counted
}

// New bounds a place to so many bytes.
func New(place Place, limit int64) *BoundedPlace { return &BoundedPlace{Place: place, limit: limit} }

// Used is how many bytes the packs there have.
func (p *BoundedPlace) Used(ctx context.Context) (int64, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used, p.count(ctx, countEvery)
}

// count looks what is there, if that was not done for so long; p.mu is held.
func (p *BoundedPlace) count(ctx context.Context, after time.Duration) error {
	if !p.counted.IsZero() && time.Since(p.counted) < after {
		return nil
	}
	used := int64(0)
	if err := p.Place.List(ctx, packs, func(_ string, size int64) error { used += size; return nil }); err != nil {
		return err
	}
	p.used, p.counted = used, time.Now()
	return nil
}

// Put implements repository.Place.
func (p *BoundedPlace) Put(ctx context.Context, name string, data []byte) error {
	if !strings.HasPrefix(name, packs) {
		return p.Place.Put(ctx, name, data)
	}
	size := int64(len(data))
	if err := p.take(ctx, size); err != nil {
		return err
	}
	err := p.Place.Put(ctx, name, data)
	if err != nil {
		p.recount()
	}
	return err
}

// take has so many bytes count as used, if there is room.
func (p *BoundedPlace) take(ctx context.Context, size int64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.count(ctx, countEvery); err != nil {
		return err
	}
	if p.used+size > p.limit { // something may have gone
		if err := p.count(ctx, time.Second); err != nil {
			return err
		}
	}
	if p.used+size > p.limit {
		return fmt.Errorf("%w: %s has %d MiB, and %d are its limit", ErrFull, p, p.used>>20, p.limit>>20)
	}
	p.used += size
	return nil
}

func (p *BoundedPlace) recount() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.counted = time.Time{}
}

// Remove implements repository.Place.
func (p *BoundedPlace) Remove(ctx context.Context, name string) error {
	if strings.HasPrefix(name, packs) {
		defer p.recount()
	}
	return p.Place.Remove(ctx, name)
}
