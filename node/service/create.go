package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Create creates a guest. skipAdmission turns failed checks of failover capacity, disk space and
// MAC addresses into warnings.
func (c *GuestCommands) Create(ctx context.Context, spec vm.Spec, skipAdmission bool) (api.VM, error) {
	return c.CreateWithDefaults(ctx, spec, skipAdmission, nil)
}

// createOptions controls how a guest is created.
type createOptions struct {
	fresh bool // the guest is not a clone or restore, so vmctl may choose its CPU and I/O settings
	force bool

	withVolumes func(vm.Spec) vm.Spec // names the disks in shared pools; may be nil
}

// complete applies defaults to a spec and validates it. It also returns warnings about those
// defaults.
func (opts createOptions) complete(requested vm.Spec, host vm.Host) (spec vm.Spec, warnings []string, err error) {
	if spec = requested.WithDefaults(host); opts.fresh {
		spec = spec.WithPhysBitsAndHyperV(host).WithMultiqueueAndVhost(requested, host).WithVirtioForLevel(requested, host)
	}
	if opts.withVolumes != nil {
		spec = opts.withVolumes(spec)
	}
	if err := vm.Validate(spec, host); err != nil {
		return spec, nil, err
	}
	switch err := spec.CheckHostsSupportCPUModel(host); {
	case err != nil && opts.fresh:
		return spec, nil, err
	case err != nil: // only warn: a backup must be restorable on a host with an older CPU
		warnings = append(warnings, events.JoinLines(err.Error())+". The guest boots without these features")
	}
	requested.Accel = spec.Accel
	if text := requested.CPUModelWarning(host); text != "" {
		warnings = append(warnings, text)
	}
	return spec, warnings, nil
}

// create implements Create. If fill is not nil, it is called to write the disks before the guest is
// registered.
func create(ctx context.Context, c *GuestCommands, spec vm.Spec, opts createOptions, fill func(context.Context, vm.Layout) error) (api.VM, error) {
	force := opts.force
	if err := c.CheckNodeAcceptsGuests("create", spec.Name); err != nil {
		return api.VM{}, err
	}
	uuidRetiring, err := isUUIDRetiring(ctx, c, spec.UUID)
	if err != nil {
		return api.VM{}, err
	}
	if uuidRetiring {
		spec.UUID = ""
	}
	if opts.fresh {
		limited, cancel := context.WithTimeout(ctx, 10*time.Second)
		for _, node := range c.Members.Peers() {
			c.awaitPeerCPU(limited, node)
		}
		cancel()
	}
	host, warnNoKVM := c.hostFor(ctx, spec)
	if c.Members.IsGrown() {
		if spec.UUID == "" {
			spec.UUID = uuid.NewString()
		} else { // only other nodes may know that a guest has had this UUID
			c.syncWithPeersWithin(ctx, thoroughSyncTimeout)
		}
		if err := cmp.Or(vm.CheckGuestName(spec.Name), c.checkNotDefined(spec)); err != nil {
			return api.VM{}, specError(err)
		}
		if !opts.fresh && !slices.Contains(c.Members.Peers(), spec.Protection.ReplicaOn) { // a backup may come from another node or site
			spec.Protection.ReplicaOn = ""
		}
		tentative := spec
		if !opts.fresh {
			tentative, _ = c.dropUnknownPools(spec)
			tentative, _ = c.dropUnavailableDevices(tentative)
		}
		unclaim, err := c.claimGuest(ctx, "create", tentative.WithDefaults(c.withPeer(host, spec.UUID)), force)
		if err != nil {
			return api.VM{}, err
		}
		defer unclaim()
	} else if !opts.fresh {
		spec.Protection.ReplicaOn = ""
	}
	host = c.withPeer(host, spec.UUID)
	requested := spec.NICs
	if spec.Recovery.Home == "" {
		spec.Recovery.Home = c.Node
	}
	var poolNotes, deviceNotes []string
	if !opts.fresh {
		spec, poolNotes = c.dropUnknownPools(spec)
		spec, deviceNotes = c.dropUnavailableDevices(spec)
	}
	if spec, err = c.resolveDevices(spec, vm.Spec{}); err != nil {
		return api.VM{}, err
	}
	opts.withVolumes = c.withVolumes
	spec, notes, err := opts.complete(spec, host)
	if err != nil {
		return api.VM{}, err
	}
	if err := c.DryRunChecker.Check(ctx, spec); err != nil {
		return api.VM{}, api.Errorf(api.Usage, "create %s: %v", spec.Name, err).WithHint("To see what this host lacks, use `vmctl doctor`.")
	}
	release := c.LockAdmission()
	defer func() { release() }()
	if err := c.CheckNodeAcceptsGuests("create", spec.Name); err != nil { // the node's state may have changed meanwhile
		return api.VM{}, err
	}
	if !c.Members.IsGrown() { // the peer may have a guest of this name that this node has not learned of yet
		c.syncWithPeersWithin(ctx, thoroughSyncTimeout)
	}
	if err := c.checkNotDefined(spec); err != nil {
		return api.VM{}, err
	}
	for _, other := range c.Provisioning.Specs() {
		if other.Name == spec.Name || other.UUID == spec.UUID {
			return api.VM{}, api.Errorf(api.Conflict, "create %s: a guest with that name or UUID is being created: %s", spec.Name, other.Name)
		}
	}
	if _, err := c.resolveDevices(spec, vm.Spec{}); err != nil { // another guest may have taken a device meanwhile
		return api.VM{}, err
	}
	if err := c.checkClusterConstraints("create", spec, nil); err != nil {
		return api.VM{}, err
	}
	if err := c.AdmissionInput().CheckNewGuest("create", spec, c.RAMDir); err != nil {
		return api.VM{}, err
	}
	images, err := vm.InspectSourceImages(ctx, spec, c.Host)
	if err != nil {
		return api.VM{}, specError(err)
	}
	for i, d := range spec.Disks {
		spec.Disks[i] = c.withRoundedSize(spec.UUID, d, images[d.Name].Size)
	}
	if err := c.CheckUserDiskPaths("create "+spec.Name, spec.Disks...); err != nil {
		return api.VM{}, err
	}
	warnings, err := c.admit(ctx, spec, images, force)
	if err != nil {
		return api.VM{}, err
	}
	former, _, err := lastRecordedEpoch(c, spec.UUID)
	if err != nil {
		return api.VM{}, err
	}
	if c.Members.IsGrown() {
		former = max(former, c.RecordSyncer.HighestEpoch(spec.UUID))
	}
	epoch := uint64(1)
	if former > 0 {
		epoch = former + 2 // a removed guest had this UUID up to epoch former, and a failover of it may have used former+1
	}
	pooled, err := c.placeNewDisks(ctx, spec, spec.Disks...)
	if err != nil {
		return api.VM{}, err
	}
	g := c.Guests.NewGuestAtEpoch(spec, epoch, pooled...)
	reserved, unreserve := c.reserveNewDisks(spec, images, creationLayout(g))
	defer unreserve()
	if short := c.Space.OvercommittedBytes(); short > 0 && reserved > 0 && !force { // space was reserved for another guest meanwhile
		return api.VM{}, api.Errorf(api.Unsafe, "create %s: its disks need %v immediately, but node %s has reserved its free space for incoming migrations and is short by %v",
			spec.Name, vm.Size(reserved), c.Node, vm.Size(short)).WithHint("Try again when those migrations have finished.")
	}
	files := append(c.Guests.UsedDiskPaths(""), c.Provisioning.DiskPaths()...)
	endProvisioning := c.Provisioning.Track(spec, vm.DiskPaths(spec, creationLayout(g), false))
	release() // do not block the admission of other guests: creating the disks may take hours
	err = vm.CreateGuestFiles(ctx, spec, creationLayout(g), c.Host, images, files, fill)
	release = c.LockAdmission()
	endProvisioning()
	if err != nil {
		return api.VM{}, specError(err)
	}
	if c.Self.InMaintenance() {
		warnings = append(warnings, fmt.Sprintf("node %s entered maintenance meanwhile: %s stays on it, stopped", c.Node, spec.Name))
	}
	if err := g.WriteMetadataFile((&OrphanedGuestRegistrar{Commands: c}).membership()); err != nil {
		return api.VM{}, errors.Join(err, vm.RemoveUnregisteredGuest(g.Layout.State))
	}
	// Finish even if the client disconnects, so that no half-created guest remains.
	if err := c.register(context.WithoutCancel(ctx), g); err != nil {
		return api.VM{}, err
	}
	c.Journal.Record(events.Info, "guest-created", spec.Name, fmt.Sprintf("%s created: CPUs %d, memory %v, protection %s", spec.Name, spec.CPUs, spec.Memory, spec.Protection.Level))
	warnNoKVM()
	if err := c.resolveNameConflict(ctx, g); err != nil {
		return api.VM{}, err
	}
	if uuidRetiring {
		warnings = append(warnings, "the UUID in the spec belongs to a guest whose removal has not reached the whole cluster yet, so "+spec.Name+" got a new one: "+spec.UUID)
	}
	if missing := peerPrerequisiteWarning(c, g); missing != "" {
		warnings = append(warnings, missing)
	}
	warnings = slices.Concat(warnings, notes, poolNotes, deviceNotes, c.deviceConflictWarnings(spec), c.warnUnfiltered(spec.Name, requested, nil))
	v := c.view(ctx, g)
	v.Warnings = append(warnings, ftRecoveryWarnings(spec)...)
	return v, nil
}

// checkNotDefined returns an error if this node knows a guest with the name or UUID of a new one.
func (c *GuestCommands) checkNotDefined(spec vm.Spec) error {
	for _, g := range c.Guests.List() {
		if g.Name() == spec.Name || g.ID == spec.UUID {
			refused := api.Errorf(api.Conflict, "create %s: a guest with that name or UUID already exists: %s on node %s", spec.Name, g.Name(), g.OwnerName())
			if g.Name() != spec.Name {
				refused = refused.WithHint("Leave out the `uuid` of the spec, and the guest gets one of its own.")
			}
			return refused
		}
	}
	if c.Guests.Get(spec.UUID) != nil {
		return api.Errorf(api.Conflict, "create %s: the guest with that UUID is still being removed", spec.Name).WithHint("Try again in a moment.")
	}
	return nil
}

// awaitPeerCPU waits briefly for a peer that has just started to report its CPU features. A new
// guest's CPU model is chosen from the features of both hosts.
func (c *GuestCommands) awaitPeerCPU(ctx context.Context, node string) {
	for requested := false; c.Core.IsReachable(node) && ctx.Err() == nil; requested = true {
		peerInfo, received := c.RecordSyncer.PeerInfo(node)
		if reports := peerInfo.CheckSupportsSpec(vm.Spec{Queues: 2}) == nil; peerInfo.QEMU.TCG.FeaturesKnown() || received != 0 && !reports {
			return
		}
		if requested {
			task.Sleep(ctx, 100*time.Millisecond)
		}
		if c.RecordSyncer.SyncWith(ctx, node) != nil {
			return
		}
	}
}

// peerPrerequisiteWarning returns why the peer could not run a protected guest that it has just
// learned of, or "" if it could.
func peerPrerequisiteWarning(c *GuestCommands, g *guest.Guest) string {
	partner := c.partnerOf(g.ID)
	peerInfo, _ := c.RecordSyncer.PeerInfo(partner)
	if missing := peerInfo.MissingPrerequisites[g.ID]; missing != "" && g.Spec().Protection.Level != vm.ProtectNone {
		return fmt.Sprintf("%s is not protected yet, because it would not work on %s: %s", g.Name(), partner, missing)
	}
	return ""
}

// admit runs the capacity and MAC address checks for a new guest.
func (c *GuestCommands) admit(ctx context.Context, spec vm.Spec, images vm.SourceImages, force bool) (warnings []string, err error) {
	if spec.Protection.Level != vm.ProtectNone { // unprotected guests are checked when they start
		if warnings, err = c.admitForFailover("create", spec, force); err != nil {
			return nil, err
		}
		if c.Members.HasPeers() {
			warnings = append(warnings, c.AdmissionInput().CPUOvercommitWarnings(spec)...)
		}
	}
	addresses, err := c.AdmissionInput().CheckMACs("create", spec, nil, force)
	if err != nil {
		return nil, err
	}
	c.recordForced(spec.Name, addresses)
	disks, err := c.admitDisks(ctx, spec, images, force)
	return slices.Concat(images.ReferencedFileWarnings(spec), warnings, addresses.Warnings, c.AdmissionInput().SharedIPWarnings(spec, nil), spec.IPFilterWarnings(vm.Spec{}), disks), err
}

// resolveNameConflict handles the case that the peer created a guest with the same name as g at the
// same time. The guest with the lower UUID wins. If g loses, it is removed before it has been
// started, and an error is returned.
func (c *GuestCommands) resolveNameConflict(ctx context.Context, g *guest.Guest) error {
	if len(c.syncWithPeersWithin(ctx, thoroughSyncTimeout)) == 0 {
		c.RecordSyncer.TriggerSync()
		return nil
	}
	for _, other := range c.Guests.List() {
		if other.Name() != g.Name() || other.ID >= g.ID {
			continue
		}
		if err := c.Remove(context.WithoutCancel(ctx), g.ID, true); err != nil {
			return err
		}
		return api.Errorf(api.Conflict, "create %s: node %s created a guest with that name at the same moment", g.Name(), other.OwnerName())
	}
	return nil
}

// register stores a new guest and makes this node its owner. On failure it removes the guest
// completely.
func (c *GuestCommands) register(ctx context.Context, g *guest.Guest) error {
	record := g.State().Record()
	var former *records.Guest // a removed guest with the same UUID
	err := c.DB.Update(func(tx *store.Tx) error {
		for row, err := range records.Guests.ScanPrefix(tx, "") {
			if err == nil && !row.Value.Removed && row.Value.Spec.Name == record.Spec.Name {
				err = api.Errorf(api.Conflict, "create %s: a guest with that name already exists: %s", record.Spec.Name, row.Key)
			}
			if err != nil {
				return err
			}
		}
		if local := g.State().LocalState(); len(local.Relocated) > 0 {
			if _, err := records.LocalStates.Put(tx, g.ID, local); err != nil {
				return err
			}
		}
		if row, err := records.Guests.Get(tx, g.ID); err == nil && row.Value.Removed {
			former = &row.Value
			_, err := records.Guests.Put(tx, g.ID, record)
			return err
		}
		_, err := records.Guests.Create(tx, g.ID, record)
		return err
	})
	if err != nil {
		return errors.Join(err, vm.RemoveUnregisteredGuest(g.Layout.State))
	}
	if err := vm.ForgetPendingFiles(g.Layout); err != nil {
		g.Log.Info("cannot delete the list of the new guest's files", "error", err)
	}
	g.SetOwner(ha.NodeID(c.Node), record.Epoch)
	c.Guests.Add(g)
	if err = c.addToLeaseCore(ctx, g, record.Epoch); err == nil {
		return nil
	}
	g.MarkRemoved()
	<-g.CleanupDone()
	return errors.Join(err, c.DB.Update(func(tx *store.Tx) error {
		if former != nil { // put the removed guest's tombstone back, because the peer may not have seen it yet
			_, err := records.Guests.Put(tx, g.ID, *former)
			return err
		}
		return records.Guests.DeleteIfExists(tx, g.ID)
	}))
}

// specError maps errors of package vm to API error codes.
func specError(err error) error {
	if errors.Is(err, disk.ErrTooLarge) {
		return api.Errorf(api.Usage, "%v", err).WithHint("Make the disk smaller, or put the agent's --state-dir on a file system that allows larger files: ext4 up to 16 TiB, XFS and btrfs up to 8 EiB.")
	}
	codes := []struct {
		is   error
		code api.Code
	}{
		{disk.ErrDownloadNotStandalone, api.Unsafe}, {disk.ErrFreeSpaceReserved, api.Conflict},
		{vm.ErrBadSpec, api.Usage}, {vm.ErrInUse, api.Conflict}, {vm.ErrExists, api.Conflict}, {vm.ErrRunning, api.Conflict},
		{vm.ErrStopped, api.Conflict}, {vm.ErrNotFound, api.NotFound}, {os.ErrNotExist, api.Usage}, {vm.ErrNoSpace, api.Conflict},
	}
	for _, c := range codes {
		if errors.Is(err, c.is) {
			return &api.Error{Code: c.code, Message: err.Error()}
		}
	}
	return err
}

// OwnedGuest returns the named guest, or an error if this node does not own it.
func (c *GuestCommands) OwnedGuest(name string) (*guest.Guest, error) {
	g, err := c.Guests.Lookup(name)
	if err != nil {
		return nil, err
	}
	if g.State().Owner() == "" {
		return nil, api.Errorf(api.Conflict, "it is not known which node owns %s", name).
			WithHint("Try again. If its host has lost its database, `vmctl vm register %s` on that host recovers the guest, and `vmctl vm rm %s --force` removes it.", name, name)
	}
	if c.Members.IsExpelled(g.OwnerName()) && !g.IsOwner() {
		return nil, api.Errorf(api.Conflict, "%s belongs to node %s, which was removed", g.Name(), g.OwnerName()).
			WithHint("Use `vmctl ha promote %s` on the node of its replica. If it has none, `vmctl vm rm %[1]s --force` removes it.", g.Name())
	}
	if !g.IsOwner() {
		return nil, api.Errorf(api.Conflict, "%s belongs to node %s now", g.Name(), g.OwnerName()).WithHint("Try again.")
	}
	return g, nil
}

// CheckNodeAcceptsGuests returns an error if this node is shutting down or in maintenance, when users
// may not create or start guests on it.
func (c *GuestCommands) CheckNodeAcceptsGuests(verb, name string) error {
	switch record := c.Self.Record(); {
	case record.Down:
		return api.Errorf(api.Conflict, "%s %s: node %s is being shut down", verb, name, c.Node)
	case record.Maintenance:
		return api.Errorf(api.Conflict, "%s %s: node %s is in maintenance", verb, name, c.Node).
			WithHint("To end maintenance, use `vmctl node maintenance off` on that node.")
	}
	return nil
}
