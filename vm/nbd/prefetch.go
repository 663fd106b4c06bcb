package nbd

import (
	"context"
	"errors"
	"fmt"

	"vmctl/store/sparse"
)

const (
	// allocationDepth is the metadata context that reports which layer of a backing chain has a range: 0 for none, 1 for the image itself.
	allocationDepth = "qemu:allocation-depth"
	backingDepth    = 2
)

// Prefetcher makes QEMU copy data from the backing file of an exported image into that image.
type Prefetcher struct{ client *Client }

// DialPrefetcher is like DialQEMU for an export with the option allocation-depth. The export may be read-only.
func DialPrefetcher(ctx context.Context, socketPath, exportName string, ping Ping) (*Prefetcher, error) {
	client, err := dialOutsideDrain(ctx, ping, func() (*Client, error) { return dial(ctx, socketPath, exportName, allocationDepth) })
	if err != nil {
		return nil, err
	}
	if !client.hasMeta {
		return nil, errors.Join(fmt.Errorf("nbd export %q has no allocation depth: %w", exportName, ErrNotSupported), client.Close())
	}
	return &Prefetcher{client}, nil
}

// Size returns the size of the image in bytes.
func (p *Prefetcher) Size() int64 { return p.client.Size() }

// Close fails the calls in flight. QEMU still completes their requests.
func (p *Prefetcher) Close() error { return p.client.Close() }

// Missing returns the parts of a range that only the backing file has. The range must be shorter than 4 GiB.
func (p *Prefetcher) Missing(within sparse.Range) (sparse.Ranges, error) {
	var missing sparse.Ranges
	for offset := within.Start; offset < within.End; {
		extents, err := p.client.BlockStatus(offset, within.End-offset)
		if err != nil {
			return nil, err
		}
		for _, extent := range extents {
			end := min(offset+extent.Length, within.End)
			if !extent.Zero && offset < end {
				missing = missing.Append(offset, end)
			}
			offset = end
		}
	}
	return missing, nil
}

// Prefetch copies what is missing in a range of at most 32 MiB. QEMU orders that with other writes, and never overwrites them.
// It is only a hint, which QEMU ignores in an inactive image, so ask Missing for the result.
func (p *Prefetcher) Prefetch(r sparse.Range) error {
	_, err := p.client.do(request{kind: cmdCache, offset: uint64(r.Start), length: uint32(r.Len())}, &call{off: r.Start})
	if err != nil {
		return fmt.Errorf("nbd prefetch of %d bytes at %d: %w", r.Len(), r.Start, err)
	}
	return nil
}
