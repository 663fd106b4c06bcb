package snapshots

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// spaceDemand lists the new disks of one file system or volume store, which several pools may share.
type spaceDemand struct {
	dir   string
	pool  string
	disks []arrivingDisk
}

type arrivingDisk struct {
	snapshot.Disk
	of             *Arrival
	isPreallocated bool
}

// demandsOf fails if a pool is unavailable.
func (f *FitChecker) demandsOf(ctx context.Context, verb string, arrivals []Arrival) ([]spaceDemand, error) {
	var demands []spaceDemand
	for _, a := range arrivals {
		for i, d := range a.PlacedSpec().Disks {
			pool := f.poolOf(a, d)
			dir, err := f.pools.Dir(ctx, pool)
			if err != nil {
				return nil, service.Prefixed(verb+" "+a.Spec.Name, err)
			}
			dir = cmp.Or(dir, f.StateDir)

			at := slices.IndexFunc(demands, func(other spaceDemand) bool { return disk.OnSameFileSystem(other.dir, dir) })
			if at < 0 {
				at = len(demands)
				demands = append(demands, spaceDemand{dir: dir, pool: pool})
			}
			demands[at].disks = append(demands[at].disks, arrivingDisk{Disk: a.Disks[i], of: &a, isPreallocated: d.Preallocate && !a.IsInstant})
		}
	}
	return demands, nil
}

// poolOf returns the pool that a disk gets; see storage.Service.DropUnknownPools.
func (f *FitChecker) poolOf(a Arrival, d specs.Disk) string {
	pool := d.Pool
	if !f.pools.Has(pool) {
		pool = f.pools.OrDefault("")
	}

	isUnsuitable := (a.IsInstant && f.pools.HoldsOnlyRaw(pool)) || (f.pools.IsShared(pool) && a.Spec.Protection.ResumesOnFailover())
	if isUnsuitable || d.IsFirmwareOrTPM() {
		return specs.LocalPool
	}
	return pool
}

func (f *FitChecker) checkSpace(ctx context.Context, verb string, demand spaceDemand, arrivals []Arrival) error {
	free, total, err := f.spaceOf(demand.dir)
	if err != nil || total == 0 {
		return nil // the pool works, and only its statistics are missing, as can happen with Ceph
	}

	room := free - f.Guests.OwedBytesNow(ctx, demand.dir) - snapshot.ReservedFreeBytes(total)
	for _, a := range arrivals {
		room += freedBytes(ctx, a.Replaces, demand.dir)
	}
	for _, g := range f.Guests.ListInvolved() {
		room -= unstreamedBytes(ctx, g, demand.dir)
	}

	var need int64
	for _, d := range demand.disks {
		need += d.upperBound()
	}
	if need <= room {
		return nil
	}

	need = 0
	var names []string
	for _, d := range demand.disks {
		need += f.measure(ctx, d)
		names = append(names, d.of.Spec.Name)
	}
	if need <= room {
		return nil
	}

	hint := "Free some space there, or use --force to try anyway."
	if demand.disks[0].of.RecoveryPoint {
		hint = "Free some space there, or name another pool with --map-pool."
	}
	needed := (specs.Size(need) + specs.MiB - 1) / specs.MiB * specs.MiB
	available := specs.Size(max(room, 0)) / specs.MiB * specs.MiB
	return api.Errorf(api.Unsafe, "%s %s: the disks have %v of data, and pool %s of node %s has %v of free space for them",
		verb, strings.Join(slices.Compact(names), ", "), needed, demand.pool, f.Node, available).WithHint("%s", hint)
}

// upperBound reads nothing. The size that a recovery point states can be an hour old, so it is no bound.
func (d arrivingDisk) upperBound() int64 {
	if d.isPreallocated || d.of.RecoveryPoint {
		return d.Size
	}
	return min(d.Size, d.of.Bytes)
}

// A measurement reads a disk's whole hash tree. A slow one therefore also stands for the guest's next points, for measurementPause
// times as long as it took. That keeps it out of the downtime of a large guest.
const (
	slowMeasurement  = 2 * time.Second
	measurementPause = 100
)

type measurement struct {
	bytes    int64
	captured time.Time // of the snapshot
	expires  time.Time
}

// measure returns the space that a disk needs.
func (f *FitChecker) measure(ctx context.Context, d arrivingDisk) int64 {
	if d.isPreallocated {
		return d.Size
	}

	key := d.of.VM + "/" + d.Name
	stored, _ := f.measurements.Load(key)
	last, _ := stored.(measurement)
	began := time.Now()
	isOlder := d.of.Time.Before(last.captured)
	if began.Before(last.expires) && !isOlder && d.of.Time.Sub(last.captured) < time.Hour {
		return last.bytes
	}

	bytes, err := d.of.Store.DiskDataSize(ctx, d.of.Key, d.Name)
	if err != nil { // damage must not prevent the recovery of the rest
		return min(d.Size, d.of.Bytes)
	}

	took := time.Since(began)
	if took > slowMeasurement && !isOlder {
		f.measurements.Store(key, measurement{bytes: bytes, captured: d.of.Time, expires: began.Add(measurementPause * took)})
	}
	return bytes
}

// freedBytes returns what the removal of a former guest, which may be nil, frees in dir. Its volumes and the user's files stay.
func freedBytes(ctx context.Context, former *guest.Guest, dir string) (bytes int64) {
	if former == nil {
		return 0
	}

	for _, d := range former.Spec().LocalDisks() {
		usage := usageOf(ctx, former.DiskFile(d).Path, dir)
		if d.Path == "" && usage.isFileInDir {
			bytes += usage.allocated
		}
	}
	return bytes
}

// unstreamedBytes estimates what an instant restore has yet to write to dir.
func unstreamedBytes(ctx context.Context, g *guest.Guest, dir string) int64 {
	from := g.State().Record().InstantRestore
	if from == nil || from.Complete || !g.IsOwner() {
		return 0
	}

	unwritten := from.Bytes
	var unallocated int64
	for _, d := range g.Spec().Disks {
		usage := usageOf(ctx, g.DiskFile(d).Path, dir)
		unwritten -= usage.allocated
		if usage.isFileInDir {
			unallocated += int64(d.Size) - usage.allocated
		}
	}
	return max(0, min(unwritten, unallocated))
}

type fileUsage struct {
	allocated   int64
	isFileInDir bool // or elsewhere on the same file system
}

// usageOf returns the zero value for a file that is missing, or on a dead mount.
func usageOf(ctx context.Context, path, dir string) fileUsage {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()

	usage, _ := disk.WithinDeadline(ctx, path, func() (fileUsage, error) {
		allocated, err := disk.AllocatedBytes(path)
		return fileUsage{allocated: allocated, isFileInDir: !disk.IsDevice(path) && disk.OnSameFileSystem(path, dir)}, err
	})
	return usage
}
