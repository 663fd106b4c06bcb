package mirror

import (
	"context"
	"fmt"
	"sync"

	"vmctl/store/sparse"
)

// sources holds an open reader for each of the guest's disks. A link's resync workers share the
// readers.
type sources struct {
	disks []Disk
	mu    sync.Mutex
	open  []LiveDiskReader
	data  []sparse.Range // last data extent seen on each disk
}

func newSources(disks []Disk) *sources {
	return &sources{disks: disks, open: make([]LiveDiskReader, len(disks)), data: make([]sparse.Range, len(disks))}
}

// read fills buf from a disk, and opens the disk's reader if necessary. After a failed read, the
// reader is reopened on next use. Canceling ctx interrupts the read.
func (s *sources) read(ctx context.Context, disk int, buf []byte, off int64) error {
	source, err := s.get(ctx, disk)
	if err != nil {
		return fmt.Errorf("open the live disk %s for comparison: %w", s.disks[disk].Name, err)
	}
	stop := context.AfterFunc(ctx, func() { s.drop(disk, source) })
	defer stop()
	if _, err := source.ReadAt(buf, off); err != nil {
		s.drop(disk, source)
		return fmt.Errorf("read the live disk %s at %d: %w", s.disks[disk].Name, off, err)
	}
	return nil
}

func (s *sources) get(ctx context.Context, disk int) (LiveDiskReader, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[disk] == nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		source, err := s.disks[disk].OpenLiveDisk(ctx)
		if err != nil {
			return nil, err
		}
		s.open[disk] = source
	}
	return s.open[disk], nil
}

// drop closes a disk's reader, unless another worker has already done so.
func (s *sources) drop(disk int, source LiveDiskReader) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[disk] == source {
		s.open[disk] = nil
		source.Close()
	}
}

// close closes all readers. Call it after the last read.
func (s *sources) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, source := range s.open {
		if source != nil {
			s.open[i] = nil
			source.Close()
		}
	}
}
