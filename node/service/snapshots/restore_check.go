package snapshots

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/service/disks"
	"vmctl/node/service/guests"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// reversion is what a restore makes of a guest.
type reversion struct {
	target  snapshot.Snapshot // with the spec that the guest gets
	resumes bool
	changes []string // the differences from the guest's present spec
	leaving []specs.Disk
	notes   []string // what else the user must know
}

// CheckRevert fails if a guest cannot be reverted to a snapshot in any store. Call it before copying the snapshot's data.
func (r *Restorer) CheckRevert(ctx context.Context, g *guest.Guest, snap snapshot.Snapshot, options api.RestoreOptions) error {
	to, err := r.planReversion(ctx, g, snap, options)
	if err != nil || options.Force { // the restore itself records what is forced
		return err
	}

	_, err = r.admit(ctx, g, to, false)
	return err
}

// planReversion decides which spec the guest gets, and whether it resumes.
func (r *Restorer) planReversion(ctx context.Context, g *guest.Guest, snap snapshot.Snapshot, options api.RestoreOptions) (to reversion, err error) {
	err = snap.CheckDisksMatchSpec()
	if err != nil {
		return to, err
	}

	now := g.Spec()
	snap = Resized(snap, options.GuestSize)
	resumes := snap.Memory && !options.NoMemory && !now.Template

	leaving := leavingDisks(g.State().Record(), snap.Record, r.historyOf(ctx, g.ID))
	spec := restoredSpec(withoutDisks(now, leaving), snap.Spec)
	spec, stuck := withPresentNetwork(spec, now, resumes)
	if len(stuck) > 0 && !options.Force {
		return to, stuckNICError("restore "+now.Name, snap.Name, spec, stuck[0]).
			WithHint("Restore with --no-memory, which boots the guest on its present network, or accept the former NIC with --force.")
	}
	if resumes {
		to.notes, err = checkResumedAddresses(snap.Name, snap.Spec, now, options.Force)
		if err != nil {
			return to, err
		}
	}
	spec = withPresentSettings(spec, now, resumes)
	spec = spec.WithSeedRevisedAfter(snap.Spec) // the restored disks have seen the snapshot's seed

	if resumes && !slices.Equal(spec.DeviceHardware(), snap.Spec.DeviceHardware()) {
		return to, api.Errorf(api.Conflict, "restore %s: it has devices that the memory of snapshot %s does not know", now.Name, snap.Name).
			WithHint("Restore with --no-memory, which boots the guest.")
	}

	err = r.hardware.CheckVhostRestorable(spec, now)
	if resumes && err != nil {
		return to, err
	}
	if err != nil {
		spec.Vhost = nil // a guest that boots can do without it
	}
	if !resumes {
		spec.Attachments = nil // a guest that boots could mount them instead of its own disks
	}

	snap.Spec = spec
	to.target, to.resumes = snap, resumes
	to.changes, to.leaving = describeChanges(now, withResizedDisks(snap, now), leaving), leaving
	return to, nil
}

// withResizedDisks returns a snapshot's spec with the sizes of the disks that have got one since. A disk from an image has none at first.
func withResizedDisks(snap snapshot.Snapshot, now specs.Spec) specs.Spec {
	spec := snap.Spec
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		hasSizeNow := slices.ContainsFunc(now.Disks, func(o specs.Disk) bool { return o.Name == d.Name && o.Size != 0 })
		if d.Size == 0 && hasSizeNow {
			spec.Disks[i].Size = specs.Size(snap.Disks[i].Size)
		}
	}
	return spec
}

// admit checks a reversion like any other change, and that the guest can start afterwards.
func (r *Restorer) admit(ctx context.Context, g *guest.Guest, to reversion, force bool) (warnings []string, err error) {
	now, spec := g.Spec(), to.target.Spec
	if len(to.leaving) > 0 || len(specs.Differences(now, spec)) > 0 {
		keys := cmp.Or(strings.Join(specs.ChangedKeys(now, spec), ", "), "disks")
		err = api.RequireAdmin(ctx, fmt.Sprintf("restore %s: snapshot %s would undo changes of its settings (%s)", now.Name, to.target.Name, keys))
		if err != nil {
			return nil, err
		}

		proposal := guests.Proposal{Verb: "restore", Spec: spec, Guest: g, IsStored: true, Force: force}
		proposal.HasOtherAddresses = to.resumes && hasFormerAddresses(spec.CloudInit, now.CloudInit)
		warnings, err = r.power.SpecGate(r.hardware).Admit(ctx, proposal)
		if err != nil {
			return nil, withRestoreHint(err, proposal.HasOtherAddresses)
		}
	}

	for _, d := range to.leaving {
		err = disks.CheckKeepable(ctx, r.pools, g, d)
		if err != nil && !force {
			return nil, api.AsError(err).WithHint("Snapshot %s lacks that disk. Bring its storage back, or give up its data with --force.", to.target.Name)
		}
	}
	return warnings, r.checkStartsAfterwards(g, to, force)
}

// withRestoreHint replaces the advice to edit a spec, which the user cannot do with that of a snapshot.
func withRestoreHint(err error, hasOtherAddresses bool) error {
	refusal := api.AsError(err)
	if refusal.Code != api.Unsafe {
		return err
	}

	hint := "Nothing was changed. Restore it as a new guest instead, or accept this with --force."
	if hasOtherAddresses {
		hint += " With --no-memory, it boots with its present IP addresses."
	}
	return refusal.WithHint("%s", hint)
}

// checkStartsAfterwards makes the checks of a start now, because a refusal at the end would leave the restore half done.
func (r *Restorer) checkStartsAfterwards(g *guest.Guest, to reversion, force bool) error {
	spec := to.target.Spec
	err := r.hardware.CheckHostNetwork("restore "+spec.Name, spec, force)
	if err != nil {
		return err
	}

	missing := r.hardware.MissingDevices(g.Spec())
	if missing != "" && (to.resumes || g.ShouldRun()) {
		return api.Errorf(api.Conflict, "restore %s: it would not start afterwards: %s", spec.Name, missing).
			WithHint("Nothing was changed. Plug the device in, or stop the guest and restore with --no-memory.")
	}

	if !to.resumes || g.ShouldRun() {
		return nil
	}
	err = r.capacity.CheckMemoryToStart("restore", spec)
	if err != nil {
		return api.AsError(err).WithHint("Nothing was changed. Stop another guest, or restore only the disks with --no-memory.")
	}
	return nil
}

// announcements returns what the user is told before a restore changes anything.
func (to reversion) announcements(node string) (texts []string) {
	name := to.target.Spec.Name
	if len(to.changes) > 0 {
		texts = append(texts, fmt.Sprintf("snapshot %s changes %s: %s", to.target.Name, name, printableList(to.changes)))
	}
	for _, d := range to.leaving {
		texts = append(texts, fmt.Sprintf("the data of disk %s is kept on node %s; `vmctl events --vm %s` names the file", d.Name, node, name))
	}
	return append(texts, to.notes...)
}
