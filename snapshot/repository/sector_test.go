package repository

import (
	"context"
	"os"
	"strings"
	"syscall"
	"testing"
)

// badSector is a backend in which one byte of one file is unreadable.
type badSector struct {
	Backend
	path string
	at   int64
}

func (b badSector) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if strings.HasSuffix(b.path, name) && offset <= b.at && b.at < offset+length {
		return nil, &os.PathError{Op: "read", Path: b.path, Err: syscall.EIO}
	}
	return b.Backend.Get(ctx, name, offset, length)
}

// TestBadSectorInReadahead checks that a bad sector within a readahead loses only the frame that
// contains it.
func TestBadSectorInReadahead(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	storeSnapshot(t, r, nil, noise(1, 4<<20), nil)
	r.backend = badSector{backend, files(t, backend, packsDir)[0], 5 << 19}
	if found := got(r.Check(t.Context(), true))(t); found.Damaged-found.Healed != frameSize/blockSize {
		t.Errorf("Check found %+v", found)
	}
}
