//go:build long

package snapshot

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/snapshot/repository"
)

// TestReadAfterLongOutage checks that an attempt to read still has a usable, finite timeout after
// many failures.
func TestReadAfterLongOutage(t *testing.T) {
	l := &exportFixture{t: t, storeDir: filepath.Join(t.TempDir(), "place")}
	l.createSnapshot()
	synctest.Test(t, func(t *testing.T) {
		ctx, end := context.WithTimeout(t.Context(), 10*time.Minute)
		defer end()
		tries := 0
		export := &InstantRestoreDisk{Disk: Disk{"disk0", size}, SnapshotKey: l.key, OnStall: func(error) {}}
		export.OpenStore = func(ctx context.Context) (*Store, error) {
			if tries++; tries < 100 {
				return nil, repository.ErrUnreachable
			}
			if tries == 100 { // simulate a dead connection
				<-ctx.Done()
			}
			opened, err := repository.Open(ctx, &repository.DirectoryBackend{Path: l.storeDir}, repository.Options{})
			return NewStore(opened), err
		}
		export.NBDExport(ctx)
		if _, err := export.ReadAt(make([]byte, 10), 0); err != nil {
			t.Errorf("after %d tries: %v", tries, err)
		}
	})
}
