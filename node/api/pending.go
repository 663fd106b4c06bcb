package api

import (
	"context"
	"net/http"
)

func (b *Backend) changeOrDefer(r request) (VM, error) {
	body, err := b.readSpec(r)
	if err != nil {
		return VM{}, err
	}
	return b.Pending.ChangeOrDefer(r.Context(), r.guest(), body, r.flag("force"))
}

func (b *Backend) addDiskOrDefer(r request) (VM, error) {
	disk, err := b.readDisk(r)
	if err != nil {
		return VM{}, err
	}
	return b.Pending.AddDiskOrDefer(r.Context(), r.guest(), disk, r.flag("force"))
}

func (b *Backend) addNICOrDefer(r request) (VM, error) {
	spec, err := readSpecItem(r.Request, "nics")
	if err != nil {
		return VM{}, err
	}
	return b.Pending.AddNICOrDefer(r.Context(), r.guest(), spec.NICs[0], r.flag("force"))
}

func (b *Backend) discardPending(r request) (VM, error) {
	return b.Pending.DiscardPending(r.Context(), r.guest())
}

// ChangeOrDefer is like Change, and stores for the next start what the running guest cannot take.
func (c *Client) ChangeOrDefer(ctx context.Context, guestName string, specPatch []byte) (VM, error) {
	path, err := resourcePath("vms", guestName, "/pending"+c.query(nil))
	if err != nil {
		return VM{}, err
	}
	return c.sendSpec(ctx, http.MethodPatch, path, specPatch, nil)
}

// AddOrDefer is like Add, and stores for the next start a device that cannot be hot-plugged.
func (c DeviceClient) AddOrDefer(ctx context.Context, guestName, disksOrNICs string, deviceSpec map[string]any) (VM, error) {
	return c.Add(ctx, guestName, "pending/"+disksOrNICs, deviceSpec)
}

// DiscardPending forgets a guest's pending changes.
func (c *Client) DiscardPending(ctx context.Context, guestName string) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodDelete, "vms", guestName, "/pending", nil, &out)
}
