package vm

import (
	"context"
	"errors"
	"fmt"

	"vmctl/vm/qmp"
)

// ErrHidden: the guest does not map its screen's memory now, as before its
// firmware has run. QEMU tells nobody where it is then.
var ErrHidden = errors.New("the guest has not mapped its screen's memory")

// videoFind asks QEMU where in its process a VGA's memory is. That does not change as
// long as the process lives.
func videoFind(ctx context.Context, c qmp.Executor, device string, size int64) (uint64, error) {
	var buses []struct {
		Devices []struct {
			ID      string `json:"qdev_id"`
			Regions []struct {
				BAR     int   `json:"bar"`
				Address int64 `json:"address"`
				Size    int64 `json:"size"`
			} `json:"regions"`
		} `json:"devices"`
	}
	if err := c.Execute(ctx, "query-pci", nil, &buses); err != nil {
		return 0, fmt.Errorf("find the screen's memory: %w", err)
	}
	for _, bus := range buses {
		for _, d := range bus.Devices {
			for _, r := range d.Regions {
				if d.ID == device && r.BAR == 0 && r.Size == size && r.Address > 0 {
					return translate(ctx, c, r.Address)
				}
			}
		}
	}
	return 0, fmt.Errorf("find the screen's memory: %w", ErrHidden)
}

// translate makes an address of the guest one of QEMU's process.
func translate(ctx context.Context, c qmp.Executor, address int64) (uint64, error) {
	at, err := qmp.HostAddress(ctx, c, address, "vga.vram")
	if errors.Is(err, qmp.ErrNotMapped) { // the guest has moved it meanwhile, or does not decode it
		err = fmt.Errorf("%w: %w", ErrHidden, err)
	}
	if err != nil {
		return 0, fmt.Errorf("find the screen's memory: %w", err)
	}
	return uint64(at), nil
}
