package guests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/devices"
	"vmctl/node/service/hardware"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/sandbox"
	"vmctl/vm/specs"
)

// Creator creates guests, and previews their specs.
type Creator struct {
	service.Base
	db       *store.DB
	hardware *hardware.Service
	capacity *capacity.Service
	devices  *devices.Service
	storage  *storage.Service
	topology *topology.Service
	viewer   *status.Viewer
	remover  *Remover
}

// NewCreator returns a Creator.
func NewCreator(base service.Base, db *store.DB, hardware *hardware.Service, capacity *capacity.Service, devices *devices.Service,
	storage *storage.Service, topology *topology.Service, viewer *status.Viewer, remover *Remover,
) *Creator {
	return &Creator{
		Base: base, db: db, hardware: hardware, capacity: capacity, devices: devices, storage: storage, topology: topology,
		viewer: viewer, remover: remover,
	}
}

// Create creates a guest. skipAdmission turns failed checks of failover capacity, disk space and
// MAC addresses into warnings.
func (c *Creator) Create(ctx context.Context, spec specs.Spec, skipAdmission bool) (api.VM, error) {
	return c.CreateWithDefaults(ctx, spec, skipAdmission, nil)
}

// CheckHostEncrypts makes one of the checks of a new guest early; see storage.Service.CheckHostEncrypts.
func (c *Creator) CheckHostEncrypts(ctx context.Context, verb string, spec specs.Spec) error {
	return c.storage.CheckHostEncrypts(ctx, verb, spec, specs.Spec{})
}

// createOptions controls how a guest is created.
type createOptions struct {
	fresh bool // the guest is not a clone or restore, so vmctl may choose its CPU and I/O settings
	force bool
	// hasDefaultLevel is set if the guest is protected although the user has not asked for that.
	hasDefaultLevel bool
	statedNICs      []specs.NIC // as the user gave them; nil for a clone or restore
	// dataSizes tells, by name, how much the caller is going to write to each blank disk.
	dataSizes map[string]int64
}

// complete applies defaults to a spec and validates it. It also returns warnings about those
// defaults.
func (c *Creator) complete(requested specs.Spec, host vm.Host, fresh bool) (spec specs.Spec, warnings []string, err error) {
	spec = requested.WithDefaults(host)
	if fresh {
		spec = spec.WithPhysBitsAndHyperV(host).WithMultiqueueAndVhost(requested, host).WithVirtioForLevel(requested)
		spec = spec.WithOptionalHardware(requested, host)
		spec = c.withDurableDefault(spec, requested)
	} else {
		spec, warnings = c.hardware.WithDurableIfPossible(spec)
	}
	spec = c.storage.WithVolumes(spec)
	if _, err := checkSuitsHosts(spec, nil, host, !fresh); err != nil { // before QEMU sees the spec
		return spec, nil, err
	}
	requested.Accel = spec.Accel
	if text := requested.CPUModelWarning(host); text != "" {
		warnings = append(warnings, text)
	}
	return spec, warnings, nil
}

// creation is a guest on its way through the steps of create.
type creation struct {
	createOptions
	op           *guest.Creation
	spec         specs.Spec
	wantedDisks  []specs.Disk // with the pools in which they end
	hasNewUUID   bool         // the requested UUID could not be used yet
	warnNoKVM    func()
	isAdmitted   bool
	images       vm.SourceImages
	guest        *guest.Guest
	usedFiles    []string // the disks of all other guests
	specWarnings []string // from claim and prepare
	warnings     []string // from the later steps
}

// create creates a guest in five steps: claim, prepare, admit, provision and register. If writeDisks is not nil, it is called
// to write the disks before the guest is registered.
func (c *Creator) create(ctx context.Context, spec specs.Spec, opts createOptions, writeDisks func(context.Context, vm.Layout) error) (v api.VM, err error) {
	err = c.Guests.DoCreation(ctx, operation.Create, spec.Name, func(ctx context.Context, op *guest.Creation) error {
		n := &creation{createOptions: opts, op: op, spec: spec}
		v, err = c.build(ctx, n, writeDisks)
		if err != nil && opts.hasDefaultLevel && !n.isAdmitted && c.wouldAdmitUnprotected(ctx, spec, opts) {
			return withDefaultLevelHint(err)
		}
		return err
	})
	return v, err
}

// build takes a new guest from its spec to its first record.
func (c *Creator) build(ctx context.Context, n *creation, writeDisks func(context.Context, vm.Layout) error) (api.VM, error) {
	host, unclaim, err := c.claim(ctx, n)
	if err != nil {
		return api.VM{}, err
	}
	defer unclaim()
	if n.op.RequiredUUID != "" && n.spec.UUID != n.op.RequiredUUID {
		return api.VM{}, api.Errorf(api.Conflict, "create %s: its UUID is not free yet", n.spec.Name)
	}
	if err := c.prepare(ctx, n, host); err != nil {
		return api.VM{}, err
	}
	unreserve, untrack, err := c.admit(ctx, n)
	if err != nil {
		return api.VM{}, err
	}
	n.isAdmitted = true

	// Other guests are admitted meanwhile, because creating the disks may take hours.
	err = vm.CreateGuestFiles(ctx, n.spec, storage.CreationLayout(n.guest), c.hardware.Host, n.images, n.usedFiles, n.thenStore(writeDisks))
	defer c.capacity.LockAdmission()()
	defer unreserve() // before the next admission, which would count the written disks twice
	if untrack(); err != nil {
		return api.VM{}, service.SpecError(err)
	}
	return c.register(ctx, n)
}

// thenStore extends writeDisks, which may be nil, to store the creation. A staging directory needs no such record to be
// deleted after a crash, but the final directory does.
func (n *creation) thenStore(writeDisks func(context.Context, vm.Layout) error) func(context.Context, vm.Layout) error {
	return func(ctx context.Context, layout vm.Layout) error {
		if writeDisks != nil {
			if err := writeDisks(ctx, layout); err != nil {
				return err
			}
		}
		n.op.Params.Guest = n.spec.UUID
		return n.op.Store()
	}
}

// claim gives the guest its UUID, name and partner, and returns the host to whose features its defaults must keep.
func (c *Creator) claim(ctx context.Context, n *creation) (host vm.Host, unclaim func(), err error) {
	if err := c.capacity.CheckNodeAcceptsGuests("create", n.spec.Name); err != nil {
		return host, nil, err
	}
	if n.hasNewUUID, err = c.topology.IsUUIDRetiring(ctx, n.spec.UUID); err != nil {
		return host, nil, err
	} else if n.hasNewUUID {
		n.spec.UUID = ""
	}
	if n.fresh {
		limited, cancel := context.WithTimeout(ctx, 10*time.Second)
		for _, node := range c.Peers.Names() {
			c.hardware.AwaitCPUFeatures(limited, node)
		}
		cancel()
	}
	host, n.warnNoKVM = c.hardware.For(ctx, n.spec)
	pinned := n.spec.Protection.ReplicaOn
	n.spec, unclaim, err = c.topology.Current().ClaimNewGuest(ctx, topology.NewGuest{Spec: n.spec, Host: host, IsCopy: !n.fresh, Force: n.force})
	if n.spec.Protection.ReplicaOn != pinned {
		n.specWarnings = []string{fmt.Sprintf("%s does not keep replica_on %s, so vmctl chooses the node of its replica", n.spec.Name, pinned)}
	}
	return c.hardware.WithPartner(host, n.spec.UUID), unclaim, err
}

// prepare completes the spec, and checks that QEMU accepts it.
func (c *Creator) prepare(ctx context.Context, n *creation, host vm.Host) (err error) {
	n.spec.Recovery.Home = cmp.Or(n.spec.Recovery.Home, c.Node)
	var defaultNotes, poolNotes, deviceNotes []string
	if !n.fresh {
		poolNotes = c.choosePools(n)
		n.spec, deviceNotes = c.devices.DropUnavailable(n.spec)
	}
	if n.spec, err = c.devices.Resolve(n.spec, specs.Spec{}); err != nil {
		return err
	}
	if n.spec, defaultNotes, err = c.complete(n.spec, host, n.fresh); err != nil {
		return err
	}
	n.specWarnings = slices.Concat(n.specWarnings, defaultNotes, poolNotes, deviceNotes)
	if err := c.hardware.DryRun.Check(ctx, n.spec); err != nil {
		return api.Errorf(api.Usage, "create %s: %v", n.spec.Name, err).WithHint("To see what this host lacks, use `vmctl doctor`.")
	}
	return nil
}

// choosePools decides where the disks of a restored or cloned guest are created.
func (c *Creator) choosePools(n *creation) (warnings []string) {
	protection := n.spec.Protection
	if n.op.InstantRestore != nil {
		protection = n.op.InstantRestore.Protection
	}
	n.spec, warnings = c.storage.DropUnknownPools(n.spec, protection)
	n.wantedDisks = n.spec.Disks

	var more []string
	n.spec, n.op.DuePools, more = c.storage.WithInterimPool(n.spec)
	return append(warnings, more...)
}

// admit checks that the guest fits. It then reserves the guest's disk space until unreserve, and counts the guest as
// being provisioned until untrack.
func (c *Creator) admit(ctx context.Context, n *creation) (unreserve, untrack func(), err error) {
	defer c.capacity.LockAdmission()()
	if err := c.checkUnique(ctx, n.spec); err != nil {
		return nil, nil, err
	}
	if err := c.checkFits(ctx, n); err != nil {
		return nil, nil, err
	}
	epoch, err := c.topology.FirstEpoch(n.spec.UUID)
	if err != nil {
		return nil, nil, err
	}
	pooled, err := c.storage.PlaceNewDisks(ctx, n.spec, n.spec.Disks...)
	if err != nil {
		return nil, nil, err
	}
	if !n.fresh {
		n.spec = c.storage.WithFinalPools(n.spec, n.wantedDisks, n.op.DuePools)
	}
	n.guest = c.Guests.NewGuestAtEpoch(n.spec, epoch, pooled...)
	layout := storage.CreationLayout(n.guest)
	if n.fresh { // a restore may be a site's failover, which must not depend on the sandbox
		err := cmp.Or(service.SpecError(sandbox.CheckHost()), c.storage.CheckSandbox(ctx, "create "+n.spec.Name, vm.DiskPaths(n.spec, layout, false)...))
		if err != nil {
			return nil, nil, err
		}
	}
	reserved, unreserve := c.storage.ReserveNewDisks(n.spec, n.images, layout)
	if short := c.storage.Space.OvercommittedBytes(); short > 0 && reserved > 0 && !n.force { // space was reserved for another guest meanwhile
		unreserve()
		return nil, nil, api.Errorf(api.Unsafe,
			"create %s: its disks need %v immediately, but node %s has reserved its free space for incoming migrations and is short by %v",
			n.spec.Name, specs.Size(reserved), c.Node, specs.Size(short)).WithHint("Try again when those migrations have finished.")
	}
	n.usedFiles = append(c.Guests.UsedDiskPaths(""), c.capacity.Provisioning.DiskPaths()...)
	return unreserve, c.capacity.Provisioning.Track(n.spec, vm.DiskPaths(n.spec, layout, false)), nil
}

// checkUnique fails if this node has stopped accepting guests, or if another guest has the name, UUID or a device of spec.
// All that can have changed since the guest was prepared.
func (c *Creator) checkUnique(ctx context.Context, spec specs.Spec) error {
	if err := c.capacity.CheckNodeAcceptsGuests("create", spec.Name); err != nil {
		return err
	}
	c.topology.Current().SyncNames(ctx)
	if err := c.capacity.CheckNotDefined(spec); err != nil {
		return err
	}
	for _, other := range c.capacity.Provisioning.Specs() {
		if other.Name == spec.Name || other.UUID == spec.UUID {
			return api.Errorf(api.Conflict, "create %s: a guest with that name or UUID is being created: %s", spec.Name, other.Name)
		}
	}
	_, err := c.devices.Resolve(spec, specs.Spec{})
	return err
}

// checkFits inspects the guest's source images, and checks the guest against the cluster and its capacity.
func (c *Creator) checkFits(ctx context.Context, n *creation) (err error) {
	isClone := !n.fresh && n.op.Stored().Kind == operation.Clone
	n.warnings, err = c.gate().Admit(ctx, Proposal{Verb: "create", Spec: n.spec, IsStored: !n.fresh, IsClone: isClone, Force: n.force})
	if err != nil {
		return err
	}
	if n.spec.Protection.Level != specs.ProtectNone && c.Peers.Any() {
		n.warnings = append(n.warnings, c.capacity.Input().CPUOvercommitWarnings(n.spec)...)
	}

	if n.images, err = vm.InspectSourceImages(ctx, n.spec, c.hardware.Host, c.Guests.UsedDiskPaths("")...); err != nil {
		return service.SpecError(err)
	}
	for name, size := range n.dataSizes {
		n.images[name] = disk.Image{DataSize: size}
	}
	for i, d := range n.spec.Disks {
		n.spec.Disks[i] = c.storage.WithRoundedSize(n.spec.UUID, d, n.images[d.Name].Size)
		err = checkImageFits(n.spec.Disks[i], n.images[d.Name].Size)
		if err != nil {
			return service.Prefixed("create "+n.spec.Name, err)
		}
	}
	if err := c.storage.CheckUserDiskPaths("create "+n.spec.Name, n.spec.Disks...); err != nil {
		return err
	}

	disks, err := c.storage.AdmitDisks(ctx, n.spec, n.images, n.force)
	n.warnings = slices.Concat(n.images.ReferencedFileWarnings(n.spec), n.warnings, disks)
	return err
}

func checkImageFits(d specs.Disk, imageBytes int64) error {
	if d.Image == "" || d.Size == 0 || int64(d.Size) >= imageBytes {
		return nil
	}
	return api.Errorf(api.Usage, "disk %s would have %v, but its image has %v, and a disk cannot shrink", d.Name, d.Size, specs.Size(imageBytes)).
		WithHint("Leave the size out, or give a larger one.").WithField("size")
}

// register makes the provisioned guest one of the cluster's, and describes it. The caller must hold the admission lock.
func (c *Creator) register(ctx context.Context, n *creation) (api.VM, error) {
	g, spec, warnings := n.guest, n.spec, n.warnings
	if c.Self.InMaintenance() {
		warnings = append(warnings, fmt.Sprintf("node %s entered maintenance meanwhile: %s stays on it, stopped", c.Node, spec.Name))
	}
	n.op.AttachTo(g)
	if err := g.Metadata.WriteMetadataFile(c.topology.Current().MetadataMembership()); err != nil {
		return api.VM{}, errors.Join(err, vm.RemoveUnregisteredGuest(g.Layout.State))
	}
	// Finish even if the client disconnects, so that no half-created guest remains.
	if err := c.store(context.WithoutCancel(ctx), g, n.op); err != nil {
		return api.VM{}, err
	}
	c.Journal.Record(events.Info, "guest-created", spec.Name,
		fmt.Sprintf("%s created: CPUs %d, memory %v, protection %s", spec.Name, spec.CPUs, spec.Memory, spec.Protection.Level))
	n.warnNoKVM()
	if err := c.resolveNameConflict(ctx, g); err != nil {
		return api.VM{}, err
	}
	if n.hasNewUUID {
		warnings = append(warnings, "the UUID in the spec belongs to a guest whose removal has not reached the whole cluster yet, so "+
			spec.Name+" got a new one: "+spec.UUID)
	}
	if missing := c.partnerPrerequisiteWarning(g); missing != "" {
		warnings = append(warnings, missing)
	}
	nicWarnings := c.hardware.NoteNICRequests(specs.Spec{}, spec, n.statedNICs)
	warnings = slices.Concat(warnings, n.specWarnings, c.devices.ConflictWarnings(spec), nicWarnings)
	warnings = append(warnings, c.topology.PlacementWarnings(g)...)
	v := c.viewer.View(ctx, g)
	warnings = append(warnings, durableWarnings(spec, !n.fresh)...)
	warnings = append(warnings, spec.FUAWarnings()...)
	v.Warnings = append(warnings, ftRecoveryWarnings(spec)...)
	return v, nil
}

// partnerPrerequisiteWarning returns why the partner could not run a protected guest that it has just
// learned of, or "" if it could.
func (c *Creator) partnerPrerequisiteWarning(g *guest.Guest) string {
	partner := c.Peers.PartnerOf(g.ID)
	if missing := c.Peers.PartnerLacks(g.Spec()); missing != "" && g.Spec().Protection.Level != specs.ProtectNone {
		return fmt.Sprintf("%s is not protected yet, because it would not work on %s: %s. "+
			"If it needs no protection, run `vmctl vm set %[1]s --protection none`", g.Name(), partner, missing)
	}
	return ""
}

// resolveNameConflict handles the case that another node created a guest with the same name as g at the
// same time. The guest with the lower UUID wins. If g loses, it is removed before it has been
// started, and an error is returned.
func (c *Creator) resolveNameConflict(ctx context.Context, g *guest.Guest) error {
	if len(c.Peers.SyncAllWithin(ctx, cluster.ThoroughSyncTimeout)) == 0 {
		c.Peers.TriggerSync()
		return nil
	}
	for _, other := range c.Guests.List() {
		if other.Name() != g.Name() || other.ID >= g.ID {
			continue
		}
		if err := c.remover.UndoCreation(context.WithoutCancel(ctx), g.ID); err != nil {
			return err
		}
		return api.Errorf(api.Conflict, "create %s: node %s created a guest with that name at the same moment", g.Name(), other.OwnerName())
	}
	return nil
}

// store stores a new guest and makes this node its owner. On failure it removes the guest
// completely.
func (c *Creator) store(ctx context.Context, g *guest.Guest, op *guest.Creation) error {
	record := g.State().Record()
	var former *records.Guest // a removed guest with the same UUID
	err := c.db.Update(func(tx *store.Tx) error {
		for row, err := range records.Guests.ScanPrefix(tx, "") {
			if err == nil && !row.Value.Removed && row.Value.Spec.Name == record.Spec.Name {
				err = api.Errorf(api.Conflict, "create %s: a guest with that name already exists: %s", record.Spec.Name, row.Key)
			}
			if err != nil {
				return err
			}
		}
		if err := op.Commit(tx); err != nil {
			return err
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
	if err = c.topology.AddToLeaseCore(ctx, g, record.Epoch); err == nil {
		return nil
	}
	if !c.Guests.Discard(g) {
		return err
	}
	return errors.Join(err, c.db.Update(func(tx *store.Tx) error {
		if former != nil { // put the removed guest's tombstone back, because other nodes may not have seen it yet
			_, err := records.Guests.Put(tx, g.ID, *former)
			return err
		}
		return records.Guests.DeleteIfExists(tx, g.ID)
	}))
}

// CreateWithDefaults creates a guest, with the best available CPU model and I/O settings where the
// spec names none. If writeDisks is not nil, it is called to write the disks before the guest is
// registered.
func (c *Creator) CreateWithDefaults(
	ctx context.Context, spec specs.Spec, skipAdmission bool, writeDisks func(context.Context, vm.Layout) error,
) (api.VM, error) {
	spec, notes := c.withFirmwareForDisk(ctx, spec)
	complete := c.topology.WithDefaultLevel(c.withNewGuestDefaults(spec))
	opts := createOptions{fresh: true, force: skipAdmission, statedNICs: spec.NICs, hasDefaultLevel: complete.Protection.Level != spec.Protection.Level}

	v, err := c.create(ctx, complete, opts, writeDisks)
	if err != nil {
		return v, err
	}
	v.Warnings = append(v.Warnings, notes...)
	return v, nil
}

// CreateGuestFromExactSpec creates a cloned or restored guest, which keeps the hardware in spec. If
// writeDisks is not nil, it is called to write the disks before the guest is registered.
func (c *Creator) CreateGuestFromExactSpec(ctx context.Context, spec specs.Spec, skipAdmission bool,
	writeDisks func(context.Context, vm.Layout) error,
) (api.VM, error) {
	return c.create(ctx, spec, createOptions{force: skipAdmission}, writeDisks)
}

// CreateCopy is like CreateGuestFromExactSpec, and admits and reserves what writeDisks is going to write: dataSizes bytes, by disk.
func (c *Creator) CreateCopy(ctx context.Context, spec specs.Spec, dataSizes map[string]int64, skipAdmission bool,
	writeDisks func(context.Context, vm.Layout) error,
) (api.VM, error) {
	return c.create(ctx, spec, createOptions{force: skipAdmission, dataSizes: dataSizes}, writeDisks)
}
