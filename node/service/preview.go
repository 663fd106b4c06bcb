package service

import (
	"cmp"
	"context"
	"reflect"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm"
)

// Preview returns what a patch would make of an existing guest's spec, or the complete spec of a new guest.
func (c *GuestCommands) Preview(ctx context.Context, guestName string, patch []byte) (preview api.SpecPreview, err error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil && api.AsError(err).Code == api.NotFound {
		return c.previewNew(ctx, patch)
	}
	if err != nil {
		return preview, err
	}
	if awaitFinalized(ctx, g, c.Node); g.State().Record().Migration != nil || g.State().Record().InstantRestore != nil {
		return preview, api.Errorf(api.Conflict, "%s is being migrated or restored, which changes its spec for the time", guestName)
	}
	old := g.Spec()
	requested, err := patchedSpec(g, patch)
	if err != nil {
		return preview, err
	}
	host, _ := c.hostFor(ctx, requested)
	preview.Current = withActualDiskSizes(ctx, g, old)
	if preview.Spec, _, err = completeChange(old, requested.WithEmptyPortsFilled(old), c.withPeer(host, old.UUID)); err != nil {
		return preview, err
	}
	if !reflect.DeepEqual(old.NICs, preview.Spec.NICs) {
		err = c.checkBridges(preview.Spec)
	}
	if unchanged, _, _ := completeChange(old, old, c.withPeer(host, old.UUID)); err == nil && !reflect.DeepEqual(unchanged, preview.Spec) {
		err = asMistake(c.checkPeerSupports("change", preview.Spec))
	}
	preview.CannotStart, preview.MissingDevices = c.startBlocker(preview.Spec), c.MissingDevices(preview.Spec)
	if g.IsRunning() || g.ShouldRun() {
		if records.HardwareDiffers(old, preview.Spec) {
			preview.NeedsRestart = vm.WhyChangeNeedsRestart(old, preview.Spec)
		}
		if err := c.checkCouldStart(preview.Spec); err != nil {
			preview.CannotRestart = api.AsError(err).Message
		}
	}
	return preview, err
}

// withActualDiskSizes fills in the sizes of disks that have theirs from an image.
func withActualDiskSizes(ctx context.Context, g *guest.Guest, spec vm.Spec) *vm.Spec {
	if slices.ContainsFunc(spec.Disks, func(d vm.Disk) bool { return d.Size == 0 }) {
		if sizes, err := g.Primary.DiskSizes(ctx); err == nil && len(sizes) == len(spec.Disks) {
			spec.Disks = slices.Clone(spec.Disks)
			for i := range sizes {
				spec.Disks[i].Size = cmp.Or(spec.Disks[i].Size, vm.Size(sizes[i].Size))
			}
		}
	}
	return &spec
}

func (c *GuestCommands) checkCouldStart(spec vm.Spec) error {
	_, local := c.admitHere("start", spec, false)
	_, failover := c.admitForFailover("start", spec, false)
	return cmp.Or(local, failover)
}

func (c *GuestCommands) previewNew(ctx context.Context, text []byte) (preview api.SpecPreview, err error) {
	spec, err := vm.ParseSpec(text)
	if err != nil {
		return preview, err
	}
	host, _ := c.hostFor(ctx, spec)
	spec.Recovery.Home = cmp.Or(spec.Recovery.Home, c.Node)
	if preview.Spec, _, err = (createOptions{fresh: true, withVolumes: c.withVolumes}).complete(c.WithNewGuestDefaults(spec), c.withPeer(host, "")); err != nil {
		return preview, err
	}
	if _, err := vm.InspectSourceImages(ctx, preview.Spec, c.Host); err != nil {
		return preview, specError(err)
	}
	preview.CannotCreate, preview.CannotStart = c.whyNodeRefusesGuests(spec.Name), c.startBlocker(preview.Spec)
	return preview, cmp.Or(c.checkBridges(preview.Spec), asMistake(c.checkPeerSupports("create", preview.Spec)))
}

func (c *GuestCommands) checkBridges(spec vm.Spec) error {
	return asMistake(c.CheckHostNetwork(spec.Name, spec, false))
}

// asMistake turns a refusal into a usage error. apply takes a conflict for a busy guest, and would skip that guest.
func asMistake(err error) error {
	if err != nil {
		return api.Errorf(api.Usage, "%s", api.AsError(err).Message)
	}
	return nil
}
