package guests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// PendingChanges stores the changes that a running guest cannot take, and makes them when a user starts it. A failover or a
// restart after a crash keeps the hardware that is known to work, because nobody may be there to watch.
type PendingChanges struct {
	Editor  *Editor
	Creator *Creator
	Power   *Power
	AddDisk func(ctx context.Context, guestName string, d specs.Disk, force bool) (api.VM, error)
}

// ChangeOrDefer applies a patch to the spec that the guest is to have after its next start.
func (p PendingChanges) ChangeOrDefer(ctx context.Context, guestName string, specPatch []byte, force bool) (api.VM, error) {
	if g, err := p.Editor.OwnedGuest(guestName); err == nil && g.State().Record().Pending == nil {
		if preview, err := p.Creator.Preview(ctx, guestName, specPatch); err == nil && preview.NeedsRestart == "" {
			return p.Editor.Change(ctx, guestName, specPatch, force)
		}
	}
	return p.store(ctx, guestName, force, func(g *guest.Guest, next *nextStart) error {
		change, err := planPatch(ctx, g, next.spec, specPatch)
		next.spec, next.setsPendingProtection, next.statedNICs = change.Spec, change.setsPendingProtection, change.statedNICs
		next.warnings = change.warnings
		return err
	})
}

// AddNICOrDefer adds a NIC now if it can be hot-plugged, and otherwise at the next start.
func (p PendingChanges) AddNICOrDefer(ctx context.Context, guestName string, nic specs.NIC, force bool) (api.VM, error) {
	return p.store(ctx, guestName, force, func(_ *guest.Guest, next *nextStart) error {
		next.statedNICs = append(next.spec.WithoutWalls().NICs, nic)
		next.spec = p.Editor.withNIC(next.spec, nic)
		return nil
	})
}

// NeedsRestartError refuses a change that a stopped guest could take.
type NeedsRestartError struct{ Refusal error }

func (e NeedsRestartError) Error() string { return e.Refusal.Error() }
func (e NeedsRestartError) Unwrap() error { return e.Refusal }

// AddDiskOrDefer adds a disk now if it can be hot-plugged, and otherwise at the next start.
func (p PendingChanges) AddDiskOrDefer(ctx context.Context, guestName string, d specs.Disk, force bool) (api.VM, error) {
	if g, err := p.Editor.OwnedGuest(guestName); err != nil || !isActive(g) || g.Spec().HasHotplug() && d.Bus != specs.BusSATA {
		if v, err := p.AddDisk(ctx, guestName, d, force); !errors.As(err, new(NeedsRestartError)) {
			return v, err
		}
	}
	return p.store(ctx, guestName, force, func(_ *guest.Guest, next *nextStart) error {
		d.Name = cmp.Or(d.Name, next.spec.FreeDiskName(next.newDisks...))
		next.newDisks = append(withoutDisk(next.newDisks, d.Name), d)
		host := p.Editor.hardware.Host
		diskOnly := specs.Spec{Name: next.spec.Name, Memory: next.spec.Memory, Disks: []specs.Disk{d}}.WithDefaults(host)
		if err := vm.Validate(diskOnly, host); err != nil {
			return err
		}
		_, err := vm.InspectSourceImages(ctx, diskOnly, host, p.Editor.Guests.UsedDiskPaths("")...)
		return err
	})
}

func withoutDisk(disks []specs.Disk, name string) []specs.Disk {
	return slices.DeleteFunc(slices.Clone(disks), func(d specs.Disk) bool { return d.Name == name })
}

// DiscardPendingDisk forgets a disk that the next start would have added.
func (e *Editor) DiscardPendingDisk(ctx context.Context, guestName, diskName string) (api.VM, error) {
	return e.Reconfigure(ctx, guestName, operation.Change, false, func(g *guest.Guest) (SpecChange, error) {
		spec, pending := g.Spec(), g.State().Record().Pending
		pending = specs.NewPending(spec, pending.AppliedTo(spec), withoutDisk(pending.Disks(), diskName))
		return SpecChange{Spec: spec, replacesPending: true, pending: pending}, nil
	})
}

// DiscardPending forgets a guest's pending changes.
func (p PendingChanges) DiscardPending(ctx context.Context, guestName string) (api.VM, error) {
	return p.Editor.Reconfigure(ctx, guestName, operation.Change, false, func(g *guest.Guest) (SpecChange, error) {
		return SpecChange{Spec: g.Spec(), replacesPending: true}, nil
	})
}

func isActive(g *guest.Guest) bool { return g.IsRunning() || g.ShouldRun() }

// nextStart is what a guest is to have after its next start.
type nextStart struct {
	spec                  specs.Spec
	newDisks              []specs.Disk
	isNow                 bool // that start is about to happen, and will undo the changes if it fails
	setsPendingProtection bool
	statedNICs            []specs.NIC
	warnings              []string
}

// store has edit change the guest's next start. It applies what the guest can take now, and stores the rest in the same write.
func (p PendingChanges) store(ctx context.Context, guestName string, force bool, edit func(*guest.Guest, *nextStart) error) (api.VM, error) {
	e, unlock := p.Editor, func() {}
	defer func() { unlock() }()
	return e.Reconfigure(ctx, guestName, operation.Change, force, func(g *guest.Guest) (change SpecChange, err error) {
		old, pending := g.Spec(), g.State().Record().Pending
		start := nextStart{spec: pending.AppliedTo(old), newDisks: pending.Disks()}
		waiting := specs.ChangedKeys(old, start.spec)
		if err := edit(g, &start); err != nil {
			return change, err
		}
		next, err := e.resolveDevices(g, start.spec, &unlock)
		if err != nil {
			return change, err
		}
		change = SpecChange{replacesPending: true, setsPendingProtection: start.setsPendingProtection, statedNICs: start.statedNICs, warnings: start.warnings}
		disks, newCDs := start.newDisks, specs.NewPending(old, next, nil).NewCDs(old)
		if !isActive(g) && (start.isNow || len(waiting) == 0) {
			change.Spec, change.pending = next, specs.NewPending(next, next, disks)
			return change, p.checkFilesAreHere(pending, newCDs...)
		}
		for _, image := range newCDs {
			if _, err := vm.CheckISO(image); err != nil && pending.NodeOf(image) == "" {
				return change, api.Errorf(api.Usage, "change the CD of %s: %v", old.Name, err)
			}
		}
		host, _ := e.hardware.For(ctx, next)
		host = e.hardware.WithPartner(host, g.ID)
		if next, _, err = completeChange(old, next, host); err != nil {
			return change, err
		}
		change.Spec = livePart(g, old, next, host, waiting)
		if change.pending = specs.NewPending(change.Spec, next, disks); change.pending == nil {
			return change, nil
		}
		if _, _, err := completeChange(old, specs.EditDisks(next, -1, disks...), host); err != nil {
			return change, err
		}
		return change, p.checkNext(ctx, g, next, force)
	})
}

// livePart returns old with those keys of next that the guest can take now. A stopped guest leaves the keys that are already
// waiting to its start, which checks them and can undo them.
func livePart(g *guest.Guest, old, next specs.Spec, host vm.Host, waiting []string) specs.Spec {
	canTake := func(spec specs.Spec) bool {
		if !isActive(g) {
			return !slices.ContainsFunc(specs.ChangedKeys(old, spec), func(key string) bool { return slices.Contains(waiting, key) })
		}
		return !records.HardwareDiffers(old, spec) || whyNeedsRestart(g, old, spec) == ""
	}
	for live, hasGrown := old, true; ; hasGrown = false { // a key may be valid only together with a later one
		for _, key := range specs.ChangedKeys(live, next) {
			candidate := live.WithKeysOf(next, specs.CoupledKeys(key)...)
			if complete, _, err := completeChange(old, candidate, host); err == nil && canTake(complete) {
				live, hasGrown = candidate, true
			}
		}
		if !hasGrown {
			return live
		}
	}
}

// checkNext refuses now what would be refused at the next start.
func (p PendingChanges) checkNext(ctx context.Context, g *guest.Guest, next specs.Spec, force bool) error {
	err := checkSameKernelAndDisks(g.Spec(), next)
	if err != nil {
		return err
	}

	_, err = p.Editor.gate().Admit(ctx, Proposal{Verb: "change", Spec: next, Guest: g, Force: force})
	if err != nil {
		return err
	}
	return p.checkStart(next, force)
}

func (p PendingChanges) checkStart(next specs.Spec, force bool) error {
	if err := p.Creator.checkBridges(next); err != nil || force {
		return err
	}
	return p.Creator.checkCouldStart(next)
}

func (p PendingChanges) checkFilesAreHere(pending *specs.Pending, paths ...string) error {
	for _, path := range paths {
		if node := pending.NodeOf(path); node != "" && node != p.Editor.Node {
			return api.Errorf(api.Conflict, "a pending change reads %s on node %s; start the guest there, or discard that change", path, node)
		}
	}
	return nil
}

// Act is like Power.Act, and makes the pending changes before a start. A change that fails stays pending, and does not keep the guest down.
func (p PendingChanges) Act(ctx context.Context, guestName string, verb api.LifecycleOperation, options api.LifecycleOptions) (api.VM, error) {
	if verb == api.Reboot {
		return p.reboot(ctx, guestName, options.Bound)
	}
	g, err := p.Editor.OwnedGuest(guestName)
	if err != nil || verb != api.Start || isActive(g) || g.State().Record().Pending == nil {
		return p.Power.Act(ctx, guestName, verb, options)
	}
	var warnings []string
	report := func(v api.VM, err error) {
		if warnings = append(warnings, v.Warnings...); err != nil {
			text := "changes of " + g.Name() + " stay pending, because they are not possible now"
			p.Editor.Journal.Record(events.Warning, "changes-still-pending", g.Name(), text)
			warnings = append(warnings, text+": "+api.AsError(err).Message)
		}
	}
	undo := p.apply(ctx, g, options.Force, report)
	v, err := p.Power.Act(ctx, guestName, verb, options)
	if err != nil && undo != nil && api.AsError(err).Code == api.Failed && p.revert(ctx, g, undo) == nil {
		report(v, err)
		v, err = p.Power.Act(ctx, guestName, verb, options)
	}
	v.Warnings = append(warnings, v.Warnings...)
	return v, err
}

// apply makes the pending changes of a stopped guest, and reports each step. A step removes its part from them in the write that
// commits it. undo leads back, except for new disks and CDs: the files of the old CDs are gone.
func (p PendingChanges) apply(ctx context.Context, g *guest.Guest, force bool, report func(api.VM, error)) (undo *specs.Pending) {
	v, err := p.store(ctx, g.ID, force, func(_ *guest.Guest, next *nextStart) error {
		if missing := p.Editor.hardware.MissingDevices(next.spec); missing != "" {
			return errors.New(missing)
		}
		next.isNow, undo = true, specs.NewPending(next.spec, g.Spec().WithKeysOf(next.spec, "cdroms"), nil)
		return p.checkStart(next.spec, force)
	})
	if report(v, err); err != nil {
		return nil
	}
	pending := g.State().Record().Pending
	for _, d := range pending.Disks() {
		if err := p.checkFilesAreHere(pending, d.Path, d.Image); err != nil {
			report(api.VM{}, err)
		} else {
			report(p.AddDisk(ctx, g.ID, d, force))
		}
	}
	return undo
}

// revert makes the changes pending again with which a guest has failed to start.
func (p PendingChanges) revert(ctx context.Context, g *guest.Guest, undo *specs.Pending) error {
	unlock := func() {}
	defer func() { unlock() }()
	_, err := p.Editor.Reconfigure(ctx, g.ID, operation.Change, false, func(g *guest.Guest) (SpecChange, error) {
		if isActive(g) {
			return SpecChange{}, errors.New("another command has started it")
		}
		pending := g.State().Record().Pending
		old, err := p.Editor.resolveDevices(g, undo.AppliedTo(g.Spec()), &unlock)
		return SpecChange{Spec: old, replacesPending: true, pending: specs.NewPending(old, pending.AppliedTo(g.Spec()), pending.Disks())}, err
	})
	return err
}

// pendingAfter returns what remains pending after a change, and warns of what that change replaces.
func (e *Editor) pendingAfter(before *specs.Pending, old, spec specs.Spec, change SpecChange) (after *specs.Pending, warnings []string) {
	var dropped []string
	if after = change.pending; !change.replacesPending && before != nil {
		after, dropped = before.After(old, spec, specs.OverriddenKeys(old, before.AppliedTo(old), change.patch)...)
	}
	for _, key := range dropped {
		warnings = append(warnings, fmt.Sprintf("this replaces the pending change of %s; with --pending, changes add up", key))
	}
	if after != nil {
		var nodes map[string]string // an empty map would not equal its stored form
		for _, path := range after.Files(spec) {
			if nodes == nil {
				nodes = map[string]string{}
			}
			nodes[path] = cmp.Or(before.NodeOf(path), e.Node)
		}
		after.FileNodes = nodes
	}
	return after, warnings
}

// checkRulesFitPending refuses new firewall rules that the pending NICs cannot have, because the next start would then leave those out.
func checkRulesFitPending(old, spec specs.Spec, pending *specs.Pending) error {
	if pending == nil || (slices.Equal(old.AllowIn, spec.AllowIn) && slices.Equal(old.AllowOut, spec.AllowOut)) {
		return nil
	}

	problems := pending.AppliedTo(spec).FirewallProblems()
	if len(problems) == 0 {
		return nil
	}
	return api.Errorf(api.Conflict, "change the rules of %s: they do not fit its pending changes: %s", spec.Name, problems[0])
}
