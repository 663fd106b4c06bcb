package snapshots

import (
	"context"
	"sync"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/hardware"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Arrival is a guest that is about to be created from a backup or a recovery point.
type Arrival struct {
	snapshot.Snapshot // with the spec that the guest gets on this host
	Store             *snapshot.Store
	Starts            bool
	IsInstant         bool
	IsClone           bool         // it exists beside the original
	Replaces          *guest.Guest // a former guest that is removed first, or nil
}

// FitChecker decides whether this host can recover guests. Rehearsals and recoveries share it, so that the one proves the other.
type FitChecker struct {
	service.Base
	pools    *pool.Manager
	hardware *hardware.Service
	capacity *capacity.Service
	spaceOf  func(dir string) (free, total int64, _ error)

	measurements sync.Map // a measurement by the guest's UUID and the disk's name
}

// NewFitChecker returns a FitChecker.
func NewFitChecker(base service.Base, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service) *FitChecker {
	return &FitChecker{Base: base, pools: pools, hardware: hardware, capacity: capacity, spaceOf: disk.FileSystemSpace}
}

// CheckFit is FitChecker.Check for a restore that creates a guest.
func (r *Restorer) CheckFit(ctx context.Context, force bool, arrival Arrival) error {
	return r.fitChecker().Check(ctx, "restore", force, arrival)
}

func (r *Restorer) fitChecker() *FitChecker {
	return NewFitChecker(r.Base, r.pools, r.hardware, r.capacity)
}

// Resized returns a snapshot whose guest has another size. Saved memory fits only the hardware that it was taken from.
func Resized(snap snapshot.Snapshot, size api.GuestSize) snapshot.Snapshot {
	spec := size.AppliedTo(snap.Spec)
	snap.Memory = snap.Memory && !records.HardwareDiffers(spec, snap.Spec)
	snap.Spec = spec
	return snap
}

// Check fails unless this host has the CPUs, memory, networks and disk space for all of the guests together. force leaves only the
// checks without which a guest cannot be created.
func (f *FitChecker) Check(ctx context.Context, verb string, force bool, arrivals ...Arrival) error {
	cluster := f.capacity.Input()
	for _, a := range arrivals {
		spec, err := f.checkHardware(ctx, verb, a, cluster)
		if err != nil {
			return err
		}

		if !force {
			if err := checkAddresses(verb, a, spec, cluster); err != nil {
				return err
			}
			if err := f.checkStart(verb, a, spec, cluster); err != nil {
				return err
			}
		}
		cluster.Guests = append(cluster.Guests, admission.Guest{Spec: spec, Owner: f.Node, ShouldRun: a.Starts})
	}

	demands, err := f.demandsOf(ctx, verb, arrivals)
	if err != nil || force {
		return err
	}
	for _, demand := range demands {
		if err := f.checkSpace(ctx, verb, demand, arrivals); err != nil {
			return err
		}
	}
	return f.checkReplicaSpace(ctx, verb, arrivals)
}

// checkHardware returns the guest's complete spec. Another site may have written it, so it reaches QEMU only after the checks of a new guest.
func (f *FitChecker) checkHardware(ctx context.Context, verb string, a Arrival, cluster admission.Cluster) (specs.Spec, error) {
	if err := a.CheckDisksMatchSpec(); err != nil {
		return specs.Spec{}, err
	}

	spec := InstantRestoreSpec(a.Snapshot)
	host, _ := f.hardware.For(ctx, spec)
	spec = spec.WithDefaults(host)
	if err := spec.WithBootableMachine(host).Problems(host).Err(spec.Name); err != nil {
		refusal := api.Errorf(api.Usage, "%s %s: %v", verb, spec.Name, err)
		if spec.CPUs > host.CPUs || spec.RAMSize() > host.Memory {
			refusal.Hint = "Make the guest smaller with --cpus or --memory."
		}
		return spec, refusal
	}

	if a.Replaces != nil {
		cluster.Guests = nil // their number does not rise
	}
	if err := cluster.CheckNewGuest(verb, spec, f.capacity.RAMDir); err != nil {
		refusal := api.AsError(err)
		if len(cluster.Guests) < admission.MaxGuests {
			refusal.Hint += " --memory does that."
		}
		return spec, refusal
	}

	if err := f.hardware.DryRun.Check(ctx, spec); err != nil {
		return spec, api.Errorf(api.Usage, "%s %s: %v", verb, spec.Name, err).WithHint("To see what this host lacks, use `vmctl doctor`.")
	}
	return spec, nil
}

// checkAddresses makes the gate's check early. A takeover cannot be refused once it creates the guest, because the other site has lost it.
func checkAddresses(verb string, a Arrival, spec specs.Spec, cluster admission.Cluster) error {
	if a.IsClone {
		return nil
	}

	var former *specs.Spec
	spec.UUID = a.VM
	if a.Replaces != nil {
		former = new(a.Replaces.Spec())
		spec.UUID = former.UUID
	}

	_, err := cluster.CheckRestoredAddresses(verb, spec, former, false)
	if err != nil {
		return api.AsError(err).WithHint("Give the other guest another MAC address, or accept the duplicate with --force.")
	}
	return nil
}

func (f *FitChecker) checkStart(verb string, a Arrival, spec specs.Spec, cluster admission.Cluster) error {
	if a.Starts || !a.IsClone {
		err := f.hardware.CheckHostNetwork(verb+" "+spec.Name, spec, false)
		if err != nil && a.RecoveryPoint {
			return api.AsError(err).WithHint("Create that network on node %s, or name another one with --map.", f.Node)
		}
		if err != nil {
			return err
		}
	}
	if !a.Starts {
		return nil
	}

	missing := f.hardware.MissingPrerequisites(specs.Spec{UUID: spec.UUID, TPM: spec.TPM})
	if missing != "" {
		return api.Errorf(api.Unsafe, "%s %s: %s", verb, spec.Name, missing)
	}

	if _, err := cluster.CheckLocalMemory(verb, spec, false); err != nil {
		return api.AsError(err).WithHint("Stop another guest, or give this one less with --memory.")
	}
	if a.IsClone {
		return nil
	}
	return f.checkForwards(verb, spec, cluster)
}

// checkForwards fails if a host port of the guest is in use, or is promised to another guest.
func (f *FitChecker) checkForwards(verb string, spec specs.Spec, cluster admission.Cluster) error {
	const hint = "Free that port, or add --force and then change the forward with `vmctl vm set`."
	for _, other := range cluster.Guests {
		forward := spec.SharedForward(other.Spec)
		if forward != "" && other.ShouldRun && other.Owner == f.Node {
			return api.Errorf(api.Unsafe, "%s %s: forward %s: guest %s needs that port too", verb, spec.Name, forward, other.Spec.Name).WithHint(hint)
		}
	}

	missing := f.hardware.MissingPrerequisites(specs.Spec{UUID: spec.UUID, NICs: spec.NICs})
	if missing != "" {
		return api.Errorf(api.Unsafe, "%s %s: %s", verb, spec.Name, missing).WithHint(hint)
	}
	return nil
}
