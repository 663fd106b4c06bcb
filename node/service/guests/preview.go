package guests

import (
	"cmp"
	"context"
	"reflect"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Preview returns what a patch would make of an existing guest's spec, or the complete spec of a new guest.
func (c *Creator) Preview(ctx context.Context, guestName string, patch []byte) (preview api.SpecPreview, err error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil && api.AsError(err).Code == api.NotFound {
		return c.previewNew(ctx, patch)
	}
	if err != nil {
		return preview, err
	}

	if !g.OwnedOperations().Has(operation.OfKind(operation.Migrate, operation.InstantRestore)) { // both change the spec for a time
		return c.previewChange(ctx, g, patch)
	}

	command := guest.Command{Kind: operation.Preview, Attempt: "preview a change of"}
	err = g.Do(ctx, command, func(context.Context, *guest.Operation) (err error) {
		preview, err = c.previewChange(ctx, g, patch)
		return err
	})
	return preview, err
}

func (c *Creator) previewChange(ctx context.Context, g *guest.Guest, patch []byte) (preview api.SpecPreview, err error) {
	old := g.Spec()
	requested, err := patchedSpec(g, old, patch)
	if err != nil {
		return preview, err
	}
	requested, _ = withoutImpossibleResume(requested, patch)
	requested = previewPendingProtection(g.State().Record(), patch, requested)
	host, _ := c.hardware.For(ctx, requested)
	preview.Current = withActualDiskSizes(ctx, g, old)
	if pending := g.State().Record().Pending; pending != nil {
		preview.Next = new(specs.EditDisks(pending.AppliedTo(old), -1, pending.Disks()...))
	}
	if preview.Spec, _, err = completeChange(old, requested.WithEmptyPortsFilled(old), c.hardware.WithPartner(host, old.UUID)); err != nil {
		return preview, err
	}
	if !reflect.DeepEqual(old.NICs, preview.Spec.NICs) {
		err = c.checkBridges(preview.Spec)
	}
	if unchanged, _, _ := completeChange(old, old, c.hardware.WithPartner(host, old.UUID)); err == nil && !reflect.DeepEqual(unchanged, preview.Spec) {
		err = asMistake(c.hardware.CheckPartnerSupports("change", preview.Spec))
	}
	preview.CannotStart = cmp.Or(c.startBlocker(preview.Spec), whyStartIsRefused(old.Name, c.capacity.AdmitSATADisks(g, preview.Spec)))
	preview.MissingDevices = c.hardware.MissingDevices(preview.Spec)
	if g.IsRunning() || g.ShouldRun() {
		if records.HardwareDiffers(old, preview.Spec) {
			preview.NeedsRestart = whyNeedsRestart(g, old, preview.Spec)
		}
		if err := c.checkCouldStart(preview.Spec); err != nil {
			preview.CannotRestart = api.AsError(err).Message
		}
	}
	return preview, err
}

// withActualDiskSizes fills in the sizes of disks that have theirs from an image.
func withActualDiskSizes(ctx context.Context, g *guest.Guest, spec specs.Spec) *specs.Spec {
	if slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Size == 0 }) {
		if sizes, err := g.Primary.DiskSizes(ctx); err == nil && len(sizes) == len(spec.Disks) {
			spec.Disks = slices.Clone(spec.Disks)
			for i := range sizes {
				spec.Disks[i].Size = cmp.Or(spec.Disks[i].Size, specs.Size(sizes[i].Size))
			}
		}
	}
	return &spec
}

func (c *Creator) checkCouldStart(spec specs.Spec) error {
	_, local := c.capacity.AdmitHere("start", spec, false)
	_, failover := c.capacity.AdmitForFailover("start", spec, false)
	return cmp.Or(local, failover)
}

func (c *Creator) previewNew(ctx context.Context, text []byte) (preview api.SpecPreview, err error) {
	spec, err := specs.ParseSpec(text)
	if err != nil {
		return preview, err
	}

	spec, _ = c.withFirmwareForDisk(ctx, spec)
	protected := c.topology.WithDefaultLevel(spec)
	preview, err = c.previewSpec(ctx, protected)
	if err == nil || protected.Protection.Level == spec.Protection.Level {
		return preview, err
	}

	_, unprotectedErr := c.previewSpec(ctx, spec)
	if unprotectedErr == nil {
		return preview, withDefaultLevelHint(err)
	}
	return preview, err
}

func (c *Creator) previewSpec(ctx context.Context, spec specs.Spec) (preview api.SpecPreview, err error) {
	host, _ := c.hardware.For(ctx, spec)
	spec.Recovery.Home = cmp.Or(spec.Recovery.Home, c.Node)
	if preview.Spec, _, err = c.complete(c.withNewGuestDefaults(spec), c.hardware.WithPartner(host, ""), true); err != nil {
		return preview, err
	}
	if _, err := vm.InspectSourceImages(ctx, preview.Spec, c.hardware.Host, c.Guests.UsedDiskPaths("")...); err != nil {
		return preview, service.SpecError(err)
	}
	preview.CannotCreate, preview.CannotStart = c.whyNodeRefusesGuests(spec.Name), c.startBlocker(preview.Spec)
	return preview, cmp.Or(c.checkBridges(preview.Spec), asMistake(c.hardware.CheckPartnerSupports("create", preview.Spec)))
}

func (c *Creator) checkBridges(spec specs.Spec) error {
	return asMistake(c.hardware.CheckHostNetwork(spec.Name, spec, false))
}

// asMistake turns a refusal into a usage error. apply takes a conflict for a busy guest, and would skip that guest.
func asMistake(err error) error {
	if err != nil {
		return api.Errorf(api.Usage, "%s", api.AsError(err).Message)
	}
	return nil
}

// whyNodeRefusesGuests returns why this node neither creates nor starts guests now, with the remedy, or "".
func (c *Creator) whyNodeRefusesGuests(name string) string {
	return whyStartIsRefused(name, c.capacity.CheckNodeAcceptsGuests("start", name))
}

// whyStartIsRefused returns the reason and the remedy of a refused start, or "" if err is nil.
func whyStartIsRefused(name string, err error) string {
	if err == nil {
		return ""
	}
	refusal := api.AsError(err)
	return strings.TrimSpace(strings.TrimPrefix(refusal.Message, "start "+name+": ") + ". " + refusal.Hint)
}

// startBlocker returns why this node would not start a guest, or "". It leaves devices to MissingDevices, and
// ignores forwarded ports, which the running guest holds itself.
func (c *Creator) startBlocker(spec specs.Spec) string {
	spec.Devices, spec.NICs = nil, slices.Clone(spec.NICs)
	for i := range spec.NICs {
		spec.NICs[i].Forward = nil
	}
	return cmp.Or(c.whyNodeRefusesGuests(spec.Name), c.hardware.MissingPrerequisites(spec))
}
