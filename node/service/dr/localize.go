package dr

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// localize returns a point with the spec that the guest gets at this site. name may be empty.
func (s *Service) localize(st standing, point offsite.Point, name string, extra offsite.Mapping) (_ snapshot.Snapshot, warnings, unmapped []string) {
	var mapping offsite.Mapping
	if st.source != nil {
		mapping = offsite.Mapping{Networks: st.source.Networks, Pools: st.source.Pools, DefaultPool: st.source.Pool}
	} else if st.enabled != nil {
		mapping = offsite.Mapping{Networks: st.enabled.Networks, Pools: st.enabled.Pools}
	}
	former := st.formerSpec()
	if st.source != nil { // the mapping may have changed since
		former = nil
	}
	snap := point.Snapshot
	snap.Spec, unmapped = mapping.With(extra).Apply(snap.Spec, former)
	if former != nil {
		snap.Spec = records.WithSettingsOf(snap.Spec, *former)
	}
	snap.Spec.Name = cmp.Or(name, snap.Spec.Name)
	snap.Spec.Recovery.After = slices.DeleteFunc(slices.Clone(snap.Spec.Recovery.After), func(other string) bool {
		_, exists := s.Guests.LookupSpec(other)
		return !exists
	})
	for i, d := range snap.Spec.Disks {
		if pool := s.Pools.OrDefault(d.Pool); s.Pools.HoldsOnlyRaw(pool) || s.Pools.IsShared(pool) {
			snap.Spec.Disks[i].Pool = specs.LocalPool
			warnings = append(warnings, fmt.Sprintf("disk %s streams into pool %s; afterwards, run `vmctl vm disk move %s %[1]s %[4]s`",
				d.Name, specs.LocalPool, snap.Spec.Name, pool))
		}
	}
	if len(unmapped) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s keeps the names of these networks, which are not mapped: %s", snap.Spec.Name, strings.Join(unmapped, ", ")))
	}
	return snap, warnings, unmapped
}

// checkCouldTakeOver answers a holder that is about to shut the guest down. No person at this site sees the guest first, so
// the accepting site attaches it only to networks that it has mapped.
func (w *worker) checkCouldTakeOver(ctx context.Context, st standing, point offsite.Point, name string) error {
	snap, _, unmapped := w.localize(st, point, name, offsite.Mapping{})
	if len(unmapped) > 0 && st.source != nil {
		return api.Errorf(api.Conflict, "it has no mapping for the networks %s", strings.Join(unmapped, ", ")).
			WithHint("Run `vmctl dr accept %s --map %s=BRIDGE` there.", st.claim.Site, unmapped[0])
	}
	return w.checkRunnable(ctx, st, snap, false)
}

// checkRunnable fails if a takeover would. force skips the checks of what the host has free.
func (s *Service) checkRunnable(ctx context.Context, st standing, snap snapshot.Snapshot, force bool) error {
	spec := snap.Spec
	attempt := "take " + spec.Name + " over"
	if err := cmp.Or(st.checkUUIDIsOurs(), specs.CheckGuestName(spec.Name), s.Capacity.CheckNodeAcceptsGuests("take over", spec.Name)); err != nil {
		return err
	}
	if other, exists := s.Guests.LookupSpec(spec.Name); exists && other.UUID != snap.VM {
		return api.Errorf(api.Conflict, "%s: another guest has that name", attempt).WithHint("Give it another one with --as NAME.")
	}
	if err := s.checkFormerRemovable(st); err != nil {
		return service.Prefixed(attempt, err)
	}
	// The other site has written the spec, so it reaches QEMU only after the checks of a new guest.
	spec = snapshots.InstantRestoreSpec(snap)
	host, _ := s.Hardware.For(ctx, spec)
	if err := spec.WithDefaults(host).Problems(host).Err(spec.Name); err != nil {
		return api.Errorf(api.Usage, "%s: %v", attempt, err)
	}
	if err := s.Hardware.DryRun.Check(ctx, spec.WithDefaults(host)); err != nil || force {
		return err
	}
	if err := cmp.Or(s.Hardware.CheckHostNetwork(attempt, spec, false), s.Capacity.CheckMemoryToStart("take over", spec)); err != nil {
		return err
	}
	return s.checkSpace(ctx, st, snap)
}

// checkSpace fails if the pool of the largest disk cannot hold the point's data.
func (s *Service) checkSpace(ctx context.Context, st standing, snap snapshot.Snapshot) error {
	if len(snap.Disks) == 0 {
		return nil
	}
	largest := slices.Index(snap.Disks, slices.MaxFunc(snap.Disks, func(a, b snapshot.Disk) int { return cmp.Compare(a.Size, b.Size) }))
	wanted := snap.Spec.Disks[largest]
	dir, err := s.Pools.Dir(ctx, wanted.Pool)
	if err != nil {
		return err
	}
	dir = cmp.Or(dir, s.StateDir)
	free, total, err := disk.FileSystemSpace(dir)
	if st.guest != nil && slices.ContainsFunc(st.guest.Spec().Disks, func(d specs.Disk) bool {
		return d.Name == wanted.Name && d.Path == "" && disk.OnSameFileSystem(st.guest.DiskFile(d).Path, dir)
	}) {
		return err // the former disks make room
	}
	if err == nil && free-snap.Bytes < snapshot.ReservedFreeBytes(total) {
		return api.Errorf(api.Unsafe, "take %s over: its disks have %v of data, and %s has %v free", snap.Spec.Name,
			specs.Size(snap.Bytes)/specs.MiB*specs.MiB, dir, specs.Size(free)/specs.MiB*specs.MiB).WithHint("Map its pool to another, with --map-pool.")
	}
	return err
}
