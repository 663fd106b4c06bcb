package repository

import (
	"context"
	"errors"
	"strings"
	"testing"
)

// failingBackend fails one read of a whole frame.
type failing struct {
	Place
	with error
}

func (f *failing) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if strings.HasPrefix(name, packsDir) && length >= frameSize && f.with != nil {
		err := f.with
		f.with = nil
		return nil, err
	}
	return f.Place.Get(ctx, name, offset, length)
}

// TestPruneThatCannotRead checks that a prune retains a pack whose live blocks it could not copy.
func TestPruneThatCannotRead(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	disk := noise(1, 2<<20)
	old := keep(t, r, nil, disk, nil)
	half := keep(t, r, nil, disk[:1<<20], nil)
	must(t, r.Remove(t.Context(), old.ID))
	pruner := got(Open(t.Context(), &failing{place, ErrAway}, Options{}))(t)
	if done, err := pruner.Prune(t.Context()); !errors.Is(err, ErrAway) {
		t.Errorf("the prune says %+v, %v", done, err)
	}
	same(t, "the disk", content(t, got(Open(t.Context(), place, Options{}))(t), half), disk[:1<<20])
}
