package snapshot

import (
	"context"
	"testing"

	"vmctl/snapshot/repository"
	"vmctl/store/bubbletest"
)

func TestCopyIsFoundWhileTheOriginalHangs(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		export := &InstantRestoreDisk{
			OpenStore: func(ctx context.Context) (*Store, error) {
				<-ctx.Done()
				return nil, ctx.Err()
			},
			OpenCopy: func(ctx context.Context) (*repository.SnapshotStreamReader, error) {
				return &repository.SnapshotStreamReader{}, ctx.Err()
			},
		}

		err := export.Probe(t.Context())
		if err != nil {
			t.Errorf("the disk would be given up despite its copy: %v", err)
		}
	})
}
