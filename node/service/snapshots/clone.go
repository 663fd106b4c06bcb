package snapshots

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// TemporaryTTL is the expiry of a snapshot that an operation takes for itself, in case it cannot be removed at the end.
const TemporaryTTL = 24 * time.Hour

// CloneSnapshot creates a new guest from the named snapshot.
func (c *Cloner) CloneSnapshot(ctx context.Context, vmName, snapshotName string, options api.CloneOptions,
	progress func(api.SnapshotProgress),
) (work api.SnapshotProgress, err error) {
	if err := cmp.Or(c.CheckNewGuestName(options.Name), c.checkDestination(options)); err != nil {
		return work, err
	}
	snap, err := c.snapshots.find(ctx, vmName, snapshotName)
	if err != nil {
		return work, err
	}
	if err := snap.CheckDisksMatchSpec(); err != nil {
		return work, err
	}
	if !options.AllowUnencrypted {
		if err := c.snapshots.checkStaysEncrypted(snap); err != nil {
			return work, snapshotError("clone "+vmName, api.AsError(err).WithHint("For this clone alone, add --allow-unencrypted."))
		}
	}
	snap.Snapshot, err = c.checkStaysEncrypted(ctx, snap.Snapshot, options)
	if err != nil {
		return work, err
	}
	snap.Snapshot = Resized(snap.Snapshot, options.GuestSize)
	if options.Memory && !snap.Memory {
		return work, api.Errorf(api.Usage, "clone %s: snapshot %s has no memory", vmName, snapshotName).WithHint("Omit --memory to boot the new guest instead.")
	}

	var stuck []int
	snap.Spec, stuck = c.withPresentWalls(snap.Snapshot, options.Memory)
	if len(stuck) > 0 && !options.Force {
		return work, stuckNICError("clone "+vmName, snap.Name, snap.Spec, stuck[0]).
			WithHint("Omit --memory, which boots the clone on the original's present network, or accept the former NIC with --force.")
	}

	work = api.SnapshotProgress{VM: options.Name, Snapshot: snap.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(c.StateDir, clonePrefix) // if the agent is killed, its next start removes this directory
	if err != nil {
		return work, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloneSpec(ctx, snap, options.Name, dir)
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	spec, work.Warnings, err = withCloneNetwork(spec, snap.Spec, options)
	if err != nil {
		return work, err
	}

	err = c.Guests.DoCreation(ctx, operation.Clone, options.Name, func(ctx context.Context, op *guest.Creation) error {
		work, err = c.createClone(ctx, op, vmName, snap, spec, options, work, progress)
		return err
	})
	return work, err
}

// createClone creates a guest with the given spec from a snapshot of vmName, and starts or delivers it as the options say.
func (c *Cloner) createClone(ctx context.Context, op *guest.Creation, vmName string, snap storedSnapshot, spec specs.Spec, options api.CloneOptions,
	work api.SnapshotProgress, progress func(api.SnapshotProgress),
) (_ api.SnapshotProgress, err error) {
	c.planClone(op, options)
	if options.Memory {
		if snap, err = c.snapshots.fetch(ctx, snap); err != nil {
			return work, snapshotError("clone "+vmName, err)
		}
		op.Params.Resume, spec.Attachments = &operation.SavedMemory{Key: snap.Key, Name: snap.Name}, snap.Spec.Attachments
	}
	dataSizes := map[string]int64{}
	for _, d := range snap.Disks {
		dataSizes[d.Name], err = snap.store.DiskDataSize(ctx, snap.Key, d.Name)
		if err != nil {
			return work, snapshotError("clone "+vmName, err)
		}
	}
	v, err := c.creator.CreateCopy(ctx, spec, dataSizes, options.Force, c.diskWriter(snap, spec, &work, progress))
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	c.Journal.Record(events.Info, "snapshot-cloned", v.Name, fmt.Sprintf("%s was cloned from snapshot %s of %s", v.Name, snap.Name, snap.Spec.Name))
	return c.finishClone(ctx, op, v, snap.Spec, options, work, progress)
}

// planClone notes what is to follow the creation, so that a recovery can do it.
func (c *Cloner) planClone(op *guest.Creation, options api.CloneOptions) {
	if options.Node != c.Node {
		op.Params.Destination = options.Node
	}
	op.Params.Starts, op.Params.Force = options.Start, options.Force
}

// finishClone starts or delivers the new guest v as the options say.
func (c *Cloner) finishClone(ctx context.Context, op *guest.Creation, v api.VM, original specs.Spec, options api.CloneOptions,
	work api.SnapshotProgress, progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	work.Warnings = append(work.Warnings, v.Warnings...)
	for _, nic := range original.NICs {
		if len(nic.Forward) > 0 || nic.Type == specs.NICTap {
			warning := fmt.Sprintf("%s has the same forwarded ports or taps as %s: only one of them can run at a time", v.Name, original.Name)
			work.Warnings = append(work.Warnings, warning)
			break
		}
	}
	if options.Memory {
		work.Phase = api.SnapshotStarting
		progress(work)
		if _, err := c.ResumeFromMemory(ctx, v.UUID, *op.Params.Resume); err != nil {
			return work, NotStartedError(v.Name, err)
		}
		work.Resumed = true
	}
	if op.Params.Destination != "" {
		if err := c.deliver(ctx, v.UUID, op.Stored(), &work, progress); err != nil {
			return work, err
		}
	} else if options.Start && !options.Memory {
		work.Phase = api.SnapshotStarting
		progress(work)
		if _, err := c.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: options.Force}); err != nil {
			return work, NotStartedError(v.Name, err)
		}
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// withCloneNetwork gives a clone the requested addresses, and filters that suit them. It warns of what the clone shares with its original.
func withCloneNetwork(clone, original specs.Spec, options api.CloneOptions) (_ specs.Spec, warnings []string, err error) {
	clone, err = withCloneAddresses(clone, original, options)
	if err != nil {
		return clone, nil, err
	}

	for i, nic := range clone.NICs {
		if options.Memory && (nic.Filter != "" || len(nic.IP) > 0) {
			clone.NICs[i].Filter, clone.NICs[i].IP = "", nil
			warning := fmt.Sprintf("nic %d of %s has no filter: until the guest reboots, it sends with the MAC address of %s", i, options.Name, original.Name)
			warnings = append(warnings, warning)
		}
	}
	clone, unfiltered := withCloneFilters(clone, options.IP)
	return clone, slices.Concat(warnings, unfiltered, identityWarnings(original, options)), nil
}

// withCloneAddresses gives a clone the requested addresses. It inherits the original's DNS servers, and the
// gateways that it can reach.
func withCloneAddresses(clone, original specs.Spec, options api.CloneOptions) (specs.Spec, error) {
	if len(options.IP)+len(options.DNS) == 0 && options.Gateway == "" {
		return clone, nil
	}
	clone.CloudInit = original.CloudInit.ForCloneAt(options.IP, options.Gateway, options.DNS)
	if problems := clone.CloudInit.Check(len(clone.NICs)); len(problems) > 0 {
		return clone, &specs.SpecError{Name: options.Name, Problems: problems}
	}
	return clone, nil
}

// withCloneFilters makes the source address filters follow a clone's addresses. The original's addresses would cut
// the clone off. A network in the filter of a NIC without a static address stays, because it can cover a DHCP range.
func withCloneFilters(clone specs.Spec, ip []string) (_ specs.Spec, warnings []string) {
	clone.NICs = slices.Clone(clone.NICs)
	for i, nic := range clone.NICs {
		if len(nic.IP) == 0 {
			continue
		}
		var allowed, dropped []string
		if i < len(ip) {
			allowed = (&cloudinit.CloudInit{IP: ip[i : i+1]}).StaticAddresses()
		}
		if clone.NICs[i].IP = allowed; len(allowed) > 0 {
			continue
		}
		for _, entry := range nic.IP {
			if network, err := netip.ParsePrefix(entry); err == nil && !network.IsSingleIP() {
				allowed = append(allowed, entry)
			} else {
				dropped = append(dropped, entry)
			}
		}
		if clone.NICs[i].IP = allowed; len(dropped) > 0 {
			warnings = append(warnings, fmt.Sprintf("nic %d of %s does not inherit the address filter ip=%s; set its own with `vmctl vm nic set %[2]s %[1]d ip=ADDRESS`",
				i, clone.Name, strings.Join(dropped, ",")))
		}
	}
	return clone, warnings
}
