package vm

import (
	"context"
	"errors"
	"fmt"

	"vmctl/vm/qmp"
)

// ErrVRAMUnmapped means that the guest has not mapped its video memory, for example because the
// firmware has not run yet. QEMU cannot report the memory's address then.
var ErrVRAMUnmapped = errors.New("the guest has not mapped its video memory")

// findVRAM returns the address of a VGA's memory in the QEMU process. The address is stable for the
// life of the process.
func findVRAM(ctx context.Context, c qmp.Executor, device string, size int64) (uint64, error) {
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
		return 0, fmt.Errorf("locate the video memory: %w", err)
	}
	for _, bus := range buses {
		for _, d := range bus.Devices {
			for _, r := range d.Regions {
				if d.ID == device && r.BAR == 0 && r.Size == size && r.Address > 0 {
					return vramHostAddress(ctx, c, r.Address)
				}
			}
		}
	}
	return 0, fmt.Errorf("locate the video memory: %w", ErrVRAMUnmapped)
}

// vramHostAddress translates a guest-physical address of the video memory to an address in the QEMU
// process.
func vramHostAddress(ctx context.Context, c qmp.Executor, address int64) (uint64, error) {
	at, err := qmp.HostAddressInRegion(ctx, c, address, "vga.vram")
	if errors.Is(err, qmp.ErrNotMapped) { // the guest has moved the BAR or disabled decoding
		err = fmt.Errorf("%w: %w", ErrVRAMUnmapped, err)
	}
	if err != nil {
		return 0, fmt.Errorf("locate the video memory: %w", err)
	}
	return uint64(at), nil
}
