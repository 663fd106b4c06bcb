package repository

import (
	"context"
	"errors"
	"strings"
	"testing"
)

// failingBackend fails one read of a whole frame.
type failingBackend struct {
	Backend
	with error
}

func (f *failingBackend) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if strings.HasPrefix(name, packsDir) && length >= frameSize && f.with != nil {
		err := f.with
		f.with = nil
		return nil, err
	}
	return f.Backend.Get(ctx, name, offset, length)
}

// TestPruneThatCannotRead checks that a prune retains a pack whose live blocks it could not copy.
func TestPruneThatCannotRead(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := noise(1, 2<<20)
	old := storeSnapshot(t, r, nil, disk, nil)
	half := storeSnapshot(t, r, nil, disk[:1<<20], nil)
	must(t, r.Remove(t.Context(), old.ID))
	pruner := got(Open(t.Context(), &failingBackend{backend, ErrUnreachable}, Options{}))(t)
	if done, err := pruner.Prune(t.Context()); !errors.Is(err, ErrUnreachable) {
		t.Errorf("Prune returned %+v, %v; want ErrUnreachable", done, err)
	}
	checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), half), disk[:1<<20])
}
