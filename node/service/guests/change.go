package guests

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/devices"
	"vmctl/node/service/hardware"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// Editor changes the specs and names of guests.
type Editor struct {
	service.Base
	hardware  *hardware.Service
	capacity  *capacity.Service
	devices   *devices.Service
	topology  *topology.Service
	viewer    *status.Viewer
	registrar *Registrar

	devicesMu task.Mutex // held from the check that a host device is free until the change is stored
}

// NewEditor returns an Editor.
func NewEditor(base service.Base, hardware *hardware.Service, capacity *capacity.Service, devices *devices.Service, topology *topology.Service,
	viewer *status.Viewer, registrar *Registrar,
) *Editor {
	return &Editor{Base: base, hardware: hardware, capacity: capacity, devices: devices, topology: topology, viewer: viewer, registrar: registrar}
}

// Change applies a partial spec, in YAML or JSON, to a guest. skipAdmission turns failed checks of
// failover capacity and MAC addresses into warnings.
func (e *Editor) Change(ctx context.Context, guestName string, specPatch []byte, skipAdmission bool) (api.VM, error) {
	err := e.registrar.reclaimToUnlock(ctx, guestName, specPatch)
	if err != nil {
		return api.VM{}, err
	}

	unlock := func() {}
	defer func() { unlock() }()
	return e.Reconfigure(ctx, guestName, operation.Change, skipAdmission, func(g *guest.Guest) (SpecChange, error) {
		change, err := planPatch(ctx, g, g.Spec(), specPatch)
		if err == nil {
			change.Spec, err = e.resolveDevices(g, change.Spec, &unlock)
		}
		return change, err
	})
}

// planPatch returns the change that a patch makes to base.
func planPatch(ctx context.Context, g *guest.Guest, base specs.Spec, patch []byte) (change SpecChange, err error) {
	alone, _ := specs.PatchSpec(specs.Spec{}, patch) // patchedSpec reports the error
	change.patch, change.statedNICs = patch, alone.NICs
	if change.Spec, err = patchedSpec(g, base, patch); err != nil {
		return change, err
	}
	change.Spec, change.warnings = withoutImpossibleResume(change.Spec, patch)
	if change.setsPendingProtection = overridePendingProtection(g.State().Record(), patch, &change.Spec); change.setsPendingProtection {
		err = g.RefuseIf(ctx, "change the protection of", guest.InUse(operation.Placement))
	}
	return change, err
}

// withoutImpossibleResume has a guest boot after a crash if its protection level takes no checkpoints.
// A patch that asks for both is left to be refused.
func withoutImpossibleResume(spec specs.Spec, patch []byte) (_ specs.Spec, warnings []string) {
	alone, _ := specs.PatchSpec(specs.Spec{}, patch) // the caller has parsed it
	if alone.Restart.OnCrash != "" || spec.Restart.OnCrash != specs.OnCrashResumeCheckpoint || spec.Protection.ResumesOnFailover() {
		return spec, nil
	}

	spec.Restart.OnCrash = specs.OnCrashReboot
	return spec, []string{spec.Name + " has --on-crash restart now, because it has no checkpoints to resume from"}
}

// resolveDevices completes the host devices of a changed spec. If it reserves any, it sets unlock, which the caller calls
// once the change is stored.
func (e *Editor) resolveDevices(g *guest.Guest, spec specs.Spec, unlock *func()) (specs.Spec, error) {
	if !slices.Equal(spec.Devices, g.Spec().Devices) {
		e.devicesMu.Lock()
		*unlock = e.devicesMu.Unlock
	}
	spec, err := e.devices.Resolve(spec, g.Spec())
	if spec = spec.WithEmptyPortsFilled(g.Spec()); g.IsRunning() {
		spec = spec.WithPortsOf(g.Spec())
	}
	return spec, err
}

func patchedSpec(g *guest.Guest, base specs.Spec, patch []byte) (specs.Spec, error) {
	spec, err := specs.PatchSpec(base, patch)
	spec.Disks = storage.StoredDisks(spec.Disks, storage.ShownSpec(g).Disks, g.Spec().Disks)
	alone, _ := specs.PatchSpec(specs.Spec{}, patch)
	keepsAddresses := alone.CloudInit.AddressesByNIC() == nil
	if len(spec.NICs) != len(base.NICs) && keepsAddresses {
		spec.CloudInit = spec.CloudInit.ForNICs(vm.NICPredecessors(base.NICs, spec.NICs))
	}
	spec = withReturningNICs(g.Spec(), base, vm.InheritNICSettings(base, spec), keepsAddresses)
	if alone.NICs != nil {
		spec = withRulesFollowing(base, withNICPermissions(g.Spec(), base, spec), alone)
	}
	return spec, err
}

// withReturningNICs takes back the pending removal of the NICs that patched lists again. next is current with its pending changes.
func withReturningNICs(current, next, patched specs.Spec, keepsAddresses bool) specs.Spec {
	known := vm.NICPredecessors(next.NICs, patched.NICs)
	for j, old := range current.NICs {
		if slices.ContainsFunc(next.NICs, func(n specs.NIC) bool { return n.MAC == old.MAC }) {
			continue
		}
		for i, n := range patched.NICs {
			isSame := strings.EqualFold(n.MAC, old.MAC) ||
				n.MAC == "" && cmp.Or(n.Network, n.Bridge) == cmp.Or(old.Network, old.Bridge) && n.Tap == old.Tap && n.VLAN == old.VLAN
			if known[i] < 0 && isSame {
				if patched.NICs[i].MAC = old.MAC; keepsAddresses {
					patched.CloudInit = patched.CloudInit.WithAddressesOf(i, current.CloudInit, j)
				}
				break
			}
		}
	}
	return patched
}

// Reconfigure changes a guest's spec as planChange describes. planChange is called with the guest's
// step lock held.
func (e *Editor) Reconfigure(ctx context.Context, guestName string, kind operation.Kind, skipAdmission bool,
	planChange func(*guest.Guest) (SpecChange, error),
) (v api.VM, err error) {
	g, err := e.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}

	command := guest.Command{Kind: kind, Attempt: "change", InOneStep: true}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		v, err = e.reconfigure(ctx, g, op, skipAdmission, planChange)
		return err
	})
	return v, err
}

func (e *Editor) reconfigure(ctx context.Context, g *guest.Guest, op *guest.Operation, skipAdmission bool,
	planChange func(*guest.Guest) (SpecChange, error),
) (api.VM, error) {
	old := g.Spec()
	requested, err := planChange(g)
	if err != nil {
		return api.VM{}, err
	}
	if err := e.checkCouldBeProtected(ctx, g, old, requested.Spec); err != nil {
		return api.VM{}, err
	}
	if err := e.topology.Current().PrepareChange(ctx, g, old, requested.Spec, skipAdmission); err != nil {
		return api.VM{}, service.Prefixed("change "+old.Name, err)
	}
	spec, notes, err := e.validateChange(ctx, g, op, old, requested)
	if err != nil {
		return api.VM{}, err
	}
	if spec.Protection.Level != specs.ProtectNone {
		if err := g.RefuseIf(ctx, "protect", guest.Streaming); err != nil {
			return api.VM{}, err
		}
	}
	warnings, err := e.gate().Admit(ctx, Proposal{Verb: "change", Spec: spec, Guest: g, Force: skipAdmission})
	if err != nil {
		return api.VM{}, err
	}
	warnings = slices.Concat(requested.warnings, notes, warnings)
	wasPending := g.State().Record().Pending
	pending, replaced := e.pendingAfter(wasPending, old, spec, requested)
	warnings = append(warnings, replaced...)
	if err := checkRulesFitPending(old, spec, pending); err != nil {
		return api.VM{}, err
	}
	op.Plan(changeParams(op.Header().Kind, old, spec, pending, requested))
	if err := op.Store(); err != nil {
		return api.VM{}, err
	}
	if !specs.HaveSameBoard(old, spec) {
		requested.WithDiskFileChanges = func(_ *guest.Operation, spec specs.Spec, change func() error) ([]string, error) {
			return e.changeBoard(ctx, g, spec, change)
		}
	}
	if change := func() error { return e.applySpec(ctx, g, old, spec, pending) }; requested.WithDiskFileChanges == nil {
		err = change()
	} else {
		var more []string
		more, err = requested.WithDiskFileChanges(op, spec, change)
		warnings = append(warnings, more...)
	}
	if err != nil {
		return api.VM{}, service.SpecError(err)
	}
	if wanted := spec.Protection.ReplicaOn; wanted != old.Protection.ReplicaOn && wanted != "" {
		warnings = append(warnings, e.topology.Current().RequestPartner(ctx, g, wanted, skipAdmission)...)
	}
	if g.IsRunning() {
		if err := vm.WriteCloudInitSeed(spec, g.Layout); err != nil {
			return api.VM{}, err
		}
	}
	if spec.Protection.Level != specs.ProtectNone || !slices.Equal(spec.Devices, old.Devices) { // the partner must know the new spec before the command returns
		if err := e.Peers.SyncIfReachable(ctx, e.Peers.PartnerOf(g.ID)); err != nil {
			g.Log.Info("the partner will learn of the change later", "reason", err)
		}
	}
	e.Journal.Record(events.Info, "guest-changed", spec.Name, spec.Name+" changed")
	warnings = append(warnings, e.hardware.NoteNICRequests(wasPending.AppliedTo(old), pending.AppliedTo(spec), requested.statedNICs)...)
	warnings = append(warnings, e.devices.ConflictWarnings(spec)...)
	warnings = append(warnings, e.topology.WarningsAfterChange(g, old)...)
	warnings = append(warnings, durableWarnings(spec, old.Protection.IsDurable())...)
	v := e.viewer.View(ctx, g)
	v.Warnings = append(warnings, ftRecoveryWarnings(spec)...)
	return v, nil
}

// changeParams returns what the recovery must know of a change to the validated spec.
func changeParams(kind operation.Kind, old, spec specs.Spec, pending *specs.Pending, requested SpecChange) operation.Params {
	if kind != operation.Change {
		return operation.DiskFileParams{Disk: requested.Disk}
	}

	params := operation.ChangeParams{ChangesCD: !slices.Equal(old.CDROMs, spec.CDROMs)}
	if records.HardwareDiffers(old, spec) {
		params.Hardware = records.HardwareHash(spec)
		params.Protection = &spec.Protection
		params.Pending = pending
	}
	if requested.setsPendingProtection {
		params.Supersedes = operation.Protect
	}
	return params
}

// applySpec applies a new spec to the guest and stores it.
func (e *Editor) applySpec(ctx context.Context, g *guest.Guest, old, spec specs.Spec, pending *specs.Pending) error {
	if err := g.Hardware.InsertCDs(ctx, spec); err != nil {
		return fmt.Errorf("change the CD of %s on node %s: %w", spec.Name, e.Node, err)
	}
	if err := g.Hardware.ApplySpec(ctx, old, spec); err != nil {
		return err
	}
	if err := storeSpec(ctx, g, spec, pending); err != nil {
		return err
	}
	return vm.RemoveUnusedISOs(g.Layout.BootFilesDir(), spec.CDROMs)
}

// storeSpec stores a changed spec, and thereby commits the change.
func storeSpec(ctx context.Context, g *guest.Guest, spec specs.Spec, pending *specs.Pending) error {
	return service.StoreWithLevel(ctx, g, spec.Protection.Level, func(r *records.Guest) {
		r.SetSpec(spec)
		r.Pending, r.Operations = pending, r.Operations.WithCommitted(operation.Change)
		// NeedsNoReplica tells the partner to delete its copy, so clear it when the guest gets protection.
		r.NeedsNoReplica = r.NeedsNoReplica && spec.Protection.Level == specs.ProtectNone
	})
}

// checkCouldBeProtected refuses a protection that no partner could provide, before the guest changes its partner for it.
func (e *Editor) checkCouldBeProtected(ctx context.Context, g *guest.Guest, old, spec specs.Spec) error {
	if old.Protection.Level != specs.ProtectNone || spec.Protection.Level == specs.ProtectNone {
		return nil
	}
	if !g.IsRunning() {
		spec.Vhost = nil // a stopped guest can have ft without vhost-net
	}
	host, _ := e.hardware.For(ctx, spec)
	if _, _, err := completeChange(old, spec, host); err != nil || !g.IsRunning() {
		return err
	}
	return e.hardware.CheckCanDivert("change", spec)
}

// validateChange returns the changed spec with defaults applied, or an error if the change is not
// allowed now.
func (e *Editor) validateChange(ctx context.Context, g *guest.Guest, op *guest.Operation, old specs.Spec,
	requested SpecChange,
) (_ specs.Spec, warnings []string, _ error) {
	host, warnNoKVM := e.hardware.For(ctx, requested.Spec)
	if !g.IsRunning() && old.UsesVhost() && !old.DivertsOutput() && e.hardware.CheckCanDivert("change", requested.Spec) != nil {
		requested.Spec.Vhost = nil // a stopped guest can have ft without vhost-net
	}
	spec, warnings, err := completeChange(old, requested.Spec, e.hardware.WithPartner(host, g.ID))
	if err != nil {
		return spec, nil, err
	}
	if spec.Template && !old.Template && (g.ShouldRun() || g.IsRunning()) {
		return spec, nil, api.Errorf(api.Conflict, "make %s a template: it is running", old.Name).WithCause(model.CauseRunning).
			WithHint("First stop it with `vmctl vm stop %s`.", old.Name)
	}
	if err := checkSameKernelAndDisks(old, spec); err != nil && requested.WithDiskFileChanges == nil {
		return spec, nil, err
	}
	if !reflect.DeepEqual(records.WithSettingsOf(spec, old), old) { // the guest's next start would undo the change
		if err := g.RefuseIf(ctx, "change", guest.RestorePending); err != nil {
			return spec, nil, err
		}
	}
	if records.HardwareDiffers(old, spec) {
		if err := e.checkHardwareChange(ctx, g, op, old, spec); err != nil {
			return spec, nil, err
		}
	}
	if spec.Recovery.Home == "" {
		spec.Recovery.Home = e.Node
	}
	if g.IsRunning() && old.Protection.Level == specs.ProtectRestart && spec.Protection.ResumesOnFailover() {
		meanwhile := " would be booted, not resumed,"
		if g.State().IsReplicaOutdatedConfirmed() {
			meanwhile = " does not fail over"
		}
		warnings = append(warnings, spec.Name+meanwhile+" until its memory has been copied to "+e.DescribePartner(g.ID)+
			"; `vmctl status` shows when")
	}
	isUnprotected := old.Protection.Level != specs.ProtectNone && spec.Protection.Level == specs.ProtectNone
	if isUnprotected && g.State().LocalState().DiskFailure != "" {
		warnings = append(warnings, fmt.Sprintf("a disk of %s has failed here, so its replica on %s may be the better copy; "+
			"it becomes diverged disks once the guest runs from this node's disks", spec.Name, e.DescribePartner(g.ID)))
	}
	warnNoKVM()
	return spec, warnings, nil
}

func checkSameKernelAndDisks(old, spec specs.Spec) error {
	if !specs.HaveSameBoard(old, spec) {
		old = old.WithoutBoardDisks()
		spec = spec.WithoutBoardDisks()
	}
	if specs.HaveSameKernelAndDisks(old, spec) {
		return nil
	}
	return api.Errorf(api.Usage, "change %s: the disks, kernel and initrd of a guest cannot change", old.Name).
		WithHint("To make a disk larger, use `vmctl vm disk resize %s DISK SIZE`. `vmctl vm disk --help` says how to add and remove one.", old.Name)
}

// completeChange applies defaults to a changed spec, and makes the checks that depend only on the specs and the
// hosts.
func completeChange(old, requested specs.Spec, host vm.Host) (spec specs.Spec, warnings []string, _ error) {
	spec = requested
	if spec.Name != old.Name || spec.UUID != old.UUID {
		return spec, nil, api.Errorf(api.Usage, "change %s: the name and the uuid of a guest cannot change in its spec", old.Name).
			WithHint("`vmctl vm rename` renames a guest.")
	}
	if spec.HasDevice(hostdev.PCI) && !old.HasDevice(hostdev.PCI) && spec.Isolation != specs.OnLeaseExpiryKill {
		spec.Isolation = specs.OnLeaseExpiryKill
		warnings = append(warnings, spec.Name+" has isolation stop now, because a PCI card keeps working while its guest is frozen")
	}
	spec.CloudInit = spec.CloudInit.WithPasswordHashOf(old.CloudInit)
	spec = spec.WithBoardDisksAfter(old).WithDefaultsForChange(old, host)
	spec = spec.WithSeedRevisedAfter(old)
	if _, err := checkSuitsHosts(spec, &old, host, false); err != nil {
		return spec, nil, err
	}
	asked := requested
	asked.Accel = spec.Accel
	if err := asked.CheckAutoCPUModelResolvable(host); err != nil {
		return spec, nil, err
	}
	if text := asked.CPUModelWarning(host); text != "" {
		warnings = append(warnings, text)
	}
	return spec, warnings, checkBoardChange(old, requested, spec)
}

// SpecChange is a requested change to a guest's spec.
type SpecChange struct {
	Spec specs.Spec
	Disk string // the name of the disk that is added or removed
	// WithDiskFileChanges lets a change add or remove disks. It is called with the validated spec and must call change,
	// which applies that spec. It creates or deletes disk files before or after that call. If it is nil, the set of disks
	// must not change.
	WithDiskFileChanges func(op *guest.Operation, complete specs.Spec, change func() error) (warnings []string, err error)

	setsPendingProtection bool
	patch                 []byte      // what the user has asked for, if the change comes from a patch
	statedNICs            []specs.NIC // as the request gives them, if it lists the NICs
	warnings              []string    // about what follows from the patch
	replacesPending       bool        // pending becomes all that is pending
	pending               *specs.Pending
}

// checkHardwareChange returns an error if the guest's hardware cannot be changed in its current
// state.
func (e *Editor) checkHardwareChange(ctx context.Context, g *guest.Guest, op *guest.Operation, old, spec specs.Spec) error {
	m, err := g.WaitForStart(ctx) // a starting guest still has the old hardware
	if err != nil || (m == nil && len(old.Disks) == len(spec.Disks) && specs.HaveSameBoard(old, spec)) {
		return err
	}
	if err := cmp.Or(op.Claim(ctx, "change", operation.Disks), g.RefuseIf(ctx, "change", guest.InTransition)); err != nil || m == nil {
		return cmp.Or(err, g.RefuseIf(ctx, "add or remove a disk of", guest.DisksUnsettled))
	}
	if why := whyNeedsRestart(g, old, spec); why != "" {
		otherwise := " Or store the change for its next start with --pending."
		if len(spec.Disks) < len(old.Disks) || len(spec.NICs) < len(old.NICs) {
			otherwise = ""
		}
		return api.Errorf(api.Conflict, "change %s: %s", old.Name, why).WithCause(model.CauseRunning).
			WithHint("First stop it with `vmctl vm stop %s`.%s", old.Name, otherwise)
	}
	if runState, err := guest.EffectiveRunState(ctx, m); err != nil || runState != vm.StateRunning {
		return cmp.Or(err, error(api.Errorf(api.Conflict, "change %s: it is %s, so it cannot respond to a hot-plug request", old.Name, runState).
			WithHint("Unpause it, or stop it.")))
	}
	return nil
}

// whyNeedsRestart returns why a running guest cannot take a change of its hardware, or "".
func whyNeedsRestart(g *guest.Guest, old, spec specs.Spec) string {
	if g.Primary.Output.BlocksWhenUnprotected() && len(spec.NICs) > len(old.NICs) {
		return "with --degraded hold a NIC can be added only while it is stopped"
	}
	return vm.WhyChangeNeedsRestart(old, spec)
}

// AddNIC attaches a NIC to a guest.
func (e *Editor) AddNIC(ctx context.Context, guestName string, nic specs.NIC, skipAdmission bool) (api.VM, error) {
	return e.Reconfigure(ctx, guestName, operation.Change, skipAdmission, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		return SpecChange{Spec: e.withNIC(spec, nic), statedNICs: append(spec.WithoutWalls().NICs, nic)}, nil
	})
}

func (e *Editor) withNIC(spec specs.Spec, nic specs.NIC) specs.Spec {
	if spec.HasHotplug() {
		nic.Removable = nic.Removable || nic.Bridge+nic.Network != ""
	}
	added := specs.Spec{NICs: []specs.NIC{nic}, AllowIn: spec.AllowIn, AllowOut: spec.AllowOut}
	return specs.EditNICs(spec, -1, e.hardware.WithNICPermissions(vm.WithNewGuestDefaults(added)).NICs...)
}

// RemoveNIC removes a guest's NIC, identified by its MAC address or its position in the spec.
func (e *Editor) RemoveNIC(ctx context.Context, guestName, macOrIndex string) (api.VM, error) {
	return e.Reconfigure(ctx, guestName, operation.Change, false, func(g *guest.Guest) (SpecChange, error) {
		spec := g.Spec()
		i := spec.FindNIC(macOrIndex)
		pending := g.State().Record().Pending
		next := pending.AppliedTo(spec)
		if at := next.FindNIC(macOrIndex); i < 0 && at >= 0 { // it was to be added at the next start
			return SpecChange{Spec: spec, replacesPending: true, pending: specs.NewPending(spec, specs.EditNICs(next, at), pending.Disks())}, nil
		}
		if i < 0 {
			return SpecChange{}, api.Errorf(api.NotFound, "remove NIC %s of %s: it has no such NIC", macOrIndex, guestName).
				WithHint("Give the NIC's MAC address or its index in the spec, starting at 0; see `vmctl vm show %s`.", guestName)
		}
		return SpecChange{Spec: specs.EditNICs(spec, i)}, nil
	})
}
