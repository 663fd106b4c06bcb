package vm

import (
	"context"
	"fmt"
	"time"

	"vmctl/store/sparse"
	"vmctl/vm/nbd"
	"vmctl/vm/wait"
)

const (
	// streamRate limits block streaming, in bytes per second. The guest's own reads bypass the limit.
	streamRate = 256 << 20
	// streamWindow is how much of the backing image's map is held at a time.
	streamWindow = 1 << 30
	// streamPiece is the unit in which holes are skipped. Within a piece, QEMU finds them.
	streamPiece = 32 << 20
	// streamRequest is the most that a guest's write may have to wait for.
	streamRequest = 1 << 20
)

// copyBackingData makes QEMU copy the data of the backing image into node. A stream job would visit every hole too.
func (d BlockDevice) copyBackingData(ctx context.Context, node string, stream Stream) error {
	if err := d.ensureNBDServer(ctx, stream.NBDSocket); err != nil {
		return err
	}
	name := d.streamJobID()
	export := qmpObject{"type": "nbd", "id": name, "name": name, "node-name": node, "allocation-depth": true}
	// The export of an earlier attempt cannot be removed while one of its requests waits for the backing image.
	if err := d.ensureExport(ctx, export); err != nil {
		return err
	}

	ping := func(ctx context.Context) { _ = d.execute(ctx, "query-status", qmpObject{}) }
	image, err := nbd.DialPrefetcher(ctx, stream.NBDSocket, name, ping)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { _ = image.Close() })
	err = prefetchData(ctx, image, stream)
	stop()
	_ = image.Close()
	if err != nil {
		return err
	}

	_, err = d.removeExports(ctx, func(id, _ string) bool { return id == name })
	return err
}

// prefetcher is implemented by nbd.Prefetcher.
type prefetcher interface {
	Size() int64
	Missing(within sparse.Range) (sparse.Ranges, error)
	Prefetch(sparse.Range) error
}

// prefetchData succeeds only if QEMU has confirmed that the image needs none of its backing image's data any more.
func prefetchData(ctx context.Context, image prefetcher, stream Stream) error {
	size := image.Size()
	for window := int64(0); window < size; window += streamWindow {
		windowEnd := min(window+streamWindow, size)
		data, err := stream.DataRanges(ctx, sparse.Between(window, windowEnd))
		if err != nil {
			return err
		}

		for start := window; start < windowEnd; start += streamPiece {
			end := min(start+streamPiece, windowEnd)
			if !data.Overlaps(start, end) {
				continue
			}
			stream.Progress(start, size)
			if err := prefetchPiece(ctx, image, sparse.Between(start, end)); err != nil {
				return err
			}
		}
	}
	return nil
}

func prefetchPiece(ctx context.Context, image prefetcher, piece sparse.Range) error {
	began := time.Now()
	missing, err := image.Missing(piece)
	if err != nil || len(missing) == 0 {
		return err
	}

	var copied int64
	for _, r := range missing {
		for start := r.Start; start < r.End; start += streamRequest {
			if err := image.Prefetch(sparse.Between(start, min(start+streamRequest, r.End))); err != nil {
				return err
			}
		}
		copied += r.Len()
	}

	missing, err = image.Missing(piece)
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		return fmt.Errorf("QEMU has not copied %d bytes at offset %d", missing[0].Len(), missing[0].Start)
	}

	allowed := time.Duration(copied) * time.Second / streamRate
	if !wait.Sleep(ctx, allowed-time.Since(began)) {
		return context.Cause(ctx)
	}
	return nil
}
