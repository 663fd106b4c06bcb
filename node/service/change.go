package service

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/hostdev"
)

// Change applies a partial spec, in YAML or JSON, to a guest. skipAdmission turns failed checks of
// failover capacity and MAC addresses into warnings.
func (c *GuestCommands) Change(ctx context.Context, guestName string, specPatch []byte, skipAdmission bool) (api.VM, error) {
	unlock := func() {}
	defer func() { unlock() }()
	return c.Reconfigure(ctx, guestName, skipAdmission, func(g *guest.Guest) (SpecChange, error) {
		spec, err := patchedSpec(g, specPatch)
		if !slices.Equal(spec.Devices, g.Spec().Devices) {
			c.devicesMu.Lock()
			unlock = c.devicesMu.Unlock
		}
		if err == nil {
			spec, err = c.resolveDevices(spec, g.Spec())
		}
		if spec = spec.WithEmptyPortsFilled(g.Spec()); g.IsRunning() {
			spec = spec.WithPortsOf(g.Spec())
		}
		return SpecChange{Spec: spec}, err
	})
}

func patchedSpec(g *guest.Guest, patch []byte) (vm.Spec, error) {
	spec, err := vm.PatchSpec(g.Spec(), patch)
	spec.Disks = storedDisks(spec.Disks, shownSpec(g).Disks, g.Spec().Disks)
	return vm.InheritNICSettings(g.Spec(), spec), err
}

// Reconfigure changes a guest's spec as planChange describes. planChange is called with the guest's
// operation lock held.
func (c *GuestCommands) Reconfigure(ctx context.Context, guestName string, skipAdmission bool, planChange func(*guest.Guest) (SpecChange, error)) (api.VM, error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}
	awaitFinalized(ctx, g, c.Node)
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if err := refuseIfMigrating("change", g, c.Node); err != nil {
		return api.VM{}, err
	}
	old := g.Spec()
	requested, err := planChange(g)
	if err != nil {
		return api.VM{}, err
	}
	if err := c.placeForChange(ctx, g, old, requested.Spec, skipAdmission); err != nil {
		return api.VM{}, prefixed("change "+old.Name, err)
	}
	spec, notes, err := c.validateChange(ctx, g, old, requested)
	if err != nil {
		return api.VM{}, err
	}
	if spec.Protection.Level != vm.ProtectNone {
		if err := refuseIfStreaming("protect", g); err != nil {
			return api.VM{}, err
		}
	}
	addresses, err := c.AdmissionInput().CheckMACs("change", spec, &old, skipAdmission)
	if err != nil {
		return api.VM{}, err
	}
	c.recordForced(spec.Name, addresses)
	warnings := slices.Concat(notes, addresses.Warnings, c.AdmissionInput().SharedIPWarnings(spec, &old), spec.IPFilterWarnings(old))
	if g.ShouldRun() && (records.HardwareDiffers(old, spec) || spec.Protection.Level != old.Protection.Level) {
		more, err := c.admitForFailover("change", spec, skipAdmission)
		if err != nil {
			return api.VM{}, err
		}
		warnings = append(warnings, more...)
	}
	if change := func() error { return c.applySpec(ctx, g, old, spec) }; requested.WithDiskFileChanges == nil {
		err = change()
	} else {
		var more []string
		more, err = requested.WithDiskFileChanges(spec, change)
		warnings = append(warnings, more...)
	}
	if err != nil {
		return api.VM{}, specError(err)
	}
	if wanted := spec.Protection.ReplicaOn; c.Members.IsGrown() && wanted != old.Protection.ReplicaOn && wanted != "" {
		warnings = append(warnings, c.requestPartner(ctx, g, wanted, skipAdmission)...)
	}
	if g.IsRunning() {
		if err := vm.WriteCloudInitSeed(spec, g.Layout); err != nil {
			return api.VM{}, err
		}
	}
	if spec.Protection.Level != vm.ProtectNone || !slices.Equal(spec.Devices, old.Devices) { // the peer must know the new spec before the command returns
		if err := c.syncWithPeer(ctx, c.Members.PartnerOf(g.ID)); err != nil {
			g.Log.Info("the peer will learn of the change later", "reason", err)
		}
	}
	c.Journal.Record(events.Info, "guest-changed", spec.Name, spec.Name+" changed")
	warnings = append(warnings, c.warnUnfiltered(spec.Name, requested.Spec.NICs, old.NICs)...)
	warnings = append(warnings, c.deviceConflictWarnings(spec)...)
	v := c.view(ctx, g)
	v.Warnings = append(warnings, ftRecoveryWarnings(spec)...)
	return v, nil
}

// placeForChange checks the node that a change names for the replica. If the change protects a guest
// of a grown cluster, it chooses the replica's node anew, which costs nothing yet.
func (c *GuestCommands) placeForChange(ctx context.Context, g *guest.Guest, old, spec vm.Spec, force bool) error {
	protects := old.Protection.Level == vm.ProtectNone && spec.Protection.Level != vm.ProtectNone && spec.Protection.Level != ""
	names := spec.Protection.ReplicaOn != old.Protection.ReplicaOn && spec.Protection.ReplicaOn != ""
	if !c.Members.IsGrown() || !protects && !names {
		return nil
	}
	r := c.requestFor(ctx, g, spec.Protection.ReplicaOn)
	r.spec.Protection, r.spec.Recovery, r.force = spec.Protection, spec.Recovery, force
	if r.only == c.Node && !names {
		r.only = ""
	}
	if !protects {
		_, err := c.choosePartner(r, nil)
		return err
	}
	_, err := c.changePartner(ctx, g, r, "it has got protection")
	if err != nil && !names && c.CanSwitchOver(g) { // the present partner will do, as when etcd is unavailable
		return nil
	}
	return err
}

// applySpec applies a new spec to the guest and stores it.
func (c *GuestCommands) applySpec(ctx context.Context, g *guest.Guest, old, spec vm.Spec) error {
	if err := g.InsertCDs(ctx, spec); err != nil {
		return fmt.Errorf("change the CD of %s on node %s: %w", spec.Name, c.Node, err)
	}
	if err := guest.ApplySpec(ctx, g, old, spec); err != nil {
		return err
	}
	return storeWithLevel(ctx, g, spec.Protection.Level, func(r *records.Guest) {
		r.Spec = spec
		r.NeedsNoReplica = r.NeedsNoReplica && spec.Protection.Level == vm.ProtectNone // Single tells the peer to delete its copy, so clear it when the guest gets protection
	})
}

// storeWithLevel changes a guest's protection level in two places: first in the lease core, which
// decides failovers, and then in the guest record, by calling update. If the record cannot be
// stored, the lease core gets the old level back, so that failovers follow the level that the user
// sees.
func storeWithLevel(ctx context.Context, g *guest.Guest, level string, update func(*records.Guest)) error {
	before := g.Spec().Protection.Level
	if err := changeLeaseLevel(ctx, g, before, level); err != nil {
		return err
	}
	err := g.UpdateRecord(update)
	if err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout)
		defer cancel()
		if changeLeaseLevel(ctx, g, level, before) != nil {
			g.MarkLeaseRecordStale() // the undo needs the same failing database, so have it retried later
		}
	}
	return err
}

// changeLeaseLevel passes a changed protection level to the lease core.
func changeLeaseLevel(ctx context.Context, g *guest.Guest, from, to string) error {
	if from == to {
		return nil
	}
	return g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.ProtectionLevel(to)}
	})
}

// validateChange returns the changed spec with defaults applied, or an error if the change is not
// allowed now.
func (c *GuestCommands) validateChange(ctx context.Context, g *guest.Guest, old vm.Spec, requested SpecChange) (_ vm.Spec, warnings []string, _ error) {
	host, warnNoKVM := c.hostFor(ctx, requested.Spec)
	if !g.IsRunning() && old.UsesVhost() && !old.DivertsOutput() && c.checkCanDivert("change", requested.Spec) != nil {
		requested.Spec.Vhost = nil // a stopped guest can have ft without vhost-net
	}
	spec, warnings, err := completeChange(old, requested.Spec, c.withPeer(host, g.ID))
	if err != nil {
		return spec, nil, err
	}
	if spec.Template && !old.Template && (g.ShouldRun() || g.IsRunning()) {
		return spec, nil, api.Errorf(api.Conflict, "make %s a template: it is running", old.Name).WithHint("First stop it with `vmctl vm stop %s`.", old.Name)
	}
	if requested.WithDiskFileChanges == nil && !vm.HaveSameKernelAndDisks(old, spec) {
		return spec, nil, api.Errorf(api.Usage, "change %s: the disks, kernel and initrd of a guest cannot change", old.Name).
			WithHint("To make a disk larger, use `vmctl vm disk resize %s DISK SIZE`. `vmctl vm disk --help` says how to add and remove one.", old.Name)
	}
	if records.HardwareDiffers(old, spec) {
		if err := c.checkHardwareChange(ctx, g, old, spec); err != nil {
			return spec, nil, err
		}
	}
	if spec.Recovery.Home == "" {
		spec.Recovery.Home = c.Node // an older release wrote the spec without a home node
	}
	if err := c.checkClusterConstraints("change", spec, &old); err != nil {
		return spec, nil, err
	}
	if g.IsRunning() && old.Protection.Level == vm.ProtectRestart && spec.Protection.ResumesOnFailover() {
		warnings = append(warnings, spec.Name+" does not fail over until its memory has been copied to the peer; `vmctl status` shows when")
	}
	warnNoKVM()
	return spec, warnings, nil
}

// completeChange applies defaults to a changed spec, and makes the checks that depend only on the specs and the
// hosts.
func completeChange(old, requested vm.Spec, host vm.Host) (spec vm.Spec, warnings []string, _ error) {
	spec = requested
	if spec.Name != old.Name || spec.UUID != old.UUID {
		return spec, nil, api.Errorf(api.Usage, "change %s: the name and the uuid of a guest cannot change in its spec", old.Name).WithHint("`vmctl vm rename` renames a guest.")
	}
	if spec.HasDevice(hostdev.PCI) && !old.HasDevice(hostdev.PCI) && spec.Isolation != vm.OnLeaseExpiryKill {
		spec.Isolation = vm.OnLeaseExpiryKill
		warnings = append(warnings, spec.Name+" has isolation stop now, because a PCI card keeps working while its guest is frozen")
	}
	spec.CloudInit = spec.CloudInit.WithPasswordHashOf(old.CloudInit)
	spec = spec.WithDefaultsForChange(old, host)
	spec.CloudInit = spec.CloudInit.WithRevisionBumpedIfChanged(old.CloudInit)
	if err := spec.ValidateChange(old, host); err != nil {
		return spec, nil, err
	}
	asked := requested
	asked.Accel = spec.Accel
	if err := asked.CheckAutoCPUModelResolvable(host); err != nil {
		return spec, nil, err
	}
	protects := old.Protection.Level == vm.ProtectNone && spec.Protection.Level != vm.ProtectNone
	if err := spec.CheckHostsSupportCPUModel(host); err != nil && (spec.CPU != old.CPU || spec.Accel != old.Accel || protects) {
		return spec, nil, err
	}
	if text := asked.CPUModelWarning(host); text != "" {
		warnings = append(warnings, text)
	}
	if spec.Firmware != old.Firmware || !reflect.DeepEqual([]any{spec.SecureBoot, spec.TPM}, []any{old.SecureBoot, old.TPM}) {
		return spec, nil, api.Errorf(api.Usage, "change %s: firmware, Secure Boot and TPM are chosen when a guest is created", old.Name).
			WithHint("Create a new guest with `--disk image=FILE`; `vmctl vm show %s` names the files of its disks.", old.Name)
	}
	return spec, warnings, nil
}
