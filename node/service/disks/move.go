package disks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/pool"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Mover relocates disks and replicas to other pools or directories of their host.
type Mover struct {
	service.Base
	pools    *pool.Manager
	hardware *hardware.Service
	capacity *capacity.Service
	storage  *storage.Service
	topology *topology.Service
}

// NewMover returns a Mover.
func NewMover(base service.Base, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service, storage *storage.Service,
	topology *topology.Service,
) *Mover {
	return &Mover{Base: base, pools: pools, hardware: hardware, capacity: capacity, storage: storage, topology: topology}
}

// relocationProgressInterval is the minimum time between two progress reports of a disk relocation.
const relocationProgressInterval = 200 * time.Millisecond

// MoveDisk relocates a guest's disk on this host. The guest is not locked during the copy, so the
// user may stop or start it meanwhile.
func (m *Mover) MoveDisk(ctx context.Context, guestName, diskName string, options api.DiskMoveOptions, progress func(api.DiskMove)) (api.DiskMove, error) {
	if options.Replica {
		return m.moveReplica(ctx, guestName, diskName, options, progress)
	}
	g, err := m.OwnedGuest(guestName)
	if err != nil {
		return api.DiskMove{}, err
	}

	var status api.DiskMove
	command := guest.Command{Kind: operation.MoveDisk, Params: operation.MoveDiskParams{Disk: diskName}, Attempt: "move disk " + diskName + " of"}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		status, err = m.moveDisk(ctx, g, op, diskName, options, progress)
		if err != nil {
			return err
		}
		return forgetDuePool(g, diskName) // the user has chosen its place
	})
	return status, err
}

func (m *Mover) moveDisk(ctx context.Context, g *guest.Guest, op *guest.Operation, diskName string, options api.DiskMoveOptions,
	progress func(api.DiskMove),
) (status api.DiskMove, err error) {
	var relocation replication.DiskRelocation
	err = op.Step(ctx, func() (err error) {
		status, relocation, err = m.plan(ctx, g, diskName, options)
		return err
	})
	if err != nil || status.State == api.DiskMoved {
		return status, relocationError(g.Name(), diskName, err)
	}

	op.Plan(operation.MoveDiskParams{Disk: diskName, File: relocation.To.Path})
	if err := op.Store(); err != nil {
		return status, err
	}
	if status, err = m.execute(ctx, g, status, relocation, progress); err == nil {
		status.Warnings = append(status.Warnings, m.storage.DiskWarnings(g, diskName)...)
	}
	return status, relocationError(g.Name(), diskName, err)
}

// execute performs a planned relocation.
func (m *Mover) execute(ctx context.Context, g *guest.Guest, status api.DiskMove, relocation replication.DiskRelocation,
	progress func(api.DiskMove),
) (_ api.DiskMove, err error) {
	written := func() int64 { return storage.WrittenBytes(relocation.To.Path) }
	defer m.storage.Space.Reserve(filepath.Dir(relocation.To.Path), relocation.RequiredBytes, written)()
	progress(status)
	began, lastReport, last := time.Now(), time.Now(), int64(0)
	relocation.OnProgress = func(done, total int64) {
		if last = total; time.Since(lastReport) < relocationProgressInterval {
			return
		}
		lastReport = time.Now()
		progress(copyingStatus(status, done, total, time.Since(began)))
	}
	relocation.OnDowntime = func(pause time.Duration) { status.PauseMS = service.Milliseconds(pause) }
	if machine := g.State().Machine(); machine != nil && relocation.NewSpec == nil {
		err = g.Primary.Relocator.RelocateLive(ctx, machine, relocation)
	} else {
		err = g.Primary.Relocator.RelocateOffline(ctx, relocation)
	}
	if err != nil {
		return status, errors.Join(err, g.UndoUserDiskFileRenames())
	}
	if relocation.KeepOldUserFile {
		status.Warnings = append(status.Warnings, retainOutdated(relocation.To.Path))
	}
	text := fmt.Sprintf("disk %s of %s is in %s now; before it was in %s", status.Disk, g.Name(), status.To, status.From)
	if relocation.ToUserFile { // log the warnings too: a background move has no client to show them
		text = strings.Join(append([]string{text}, status.Warnings...), "; ")
	}
	m.Journal.Record(events.Info, "disk-moved", g.Name(), text)
	status.State, status.Progress, status.CopiedBytes, status.TotalBytes = api.DiskMoved, 1, last, last
	return status, nil
}

// copyingStatus returns status with the progress of a copy that has run for spent.
func copyingStatus(status api.DiskMove, done, total int64, spent time.Duration) api.DiskMove {
	status.State, status.CopiedBytes, status.TotalBytes = api.DiskCopying, done, total
	if status.Progress = 1; total > 0 {
		status.Progress = float64(done) / float64(total)
	}
	if spent > time.Second && status.Progress > 0.01 {
		status.RemainingSeconds = spent.Seconds() * (1 - status.Progress) / status.Progress
	}
	return status
}

// relocationError adds the attempted operation to err, with a hint that the disk was not moved.
func relocationError(name, diskName string, err error) error {
	var apiErr *api.Error
	if err == nil || errors.As(err, &apiErr) {
		return err
	}
	return api.Errorf(api.Failed, "move disk %s of %s: %v", diskName, name, err).WithHint("The disk is where it was. See `vmctl vm show %s`.", name)
}

// plan validates a relocation and determines the destination file. It must be called within a step.
func (m *Mover) plan(ctx context.Context, g *guest.Guest, diskName string,
	options api.DiskMoveOptions,
) (status api.DiskMove, relocation replication.DiskRelocation, err error) {
	spec := g.Spec()
	if relocation.Disk, err = findDisk("move", spec, diskName); err != nil {
		return status, relocation, err
	}
	if err := g.RefuseIf(ctx, "move a disk of", guest.Frozen); err != nil {
		return status, relocation, err
	}
	if err := g.RefuseIf(ctx, "move a disk of", guest.DisksUnsettled, guest.DamagedImage); err != nil {
		return status, relocation, err
	}
	if options.Directory == api.OriginalFile {
		return m.planReturn(ctx, g, relocation.Disk, options)
	}
	diskSpec := spec.Disks[relocation.Disk]
	from := g.DiskFile(diskSpec)
	format := options.Format
	if m.pools.HoldsOnlyRaw(options.Pool) {
		if format = cmp.Or(format, specs.FormatRaw); format != specs.FormatRaw {
			return status, relocation, api.Errorf(api.Usage, "move disk %s of %s: the disks of pool %s have the format raw", diskName, spec.Name, options.Pool)
		}
	}
	if diskSpec.NeedsFlushesIn(format) && !m.canFlushWrites(g) {
		return status, relocation, api.Errorf(api.Usage, "move disk %s of %s: its QEMU can lose commits to a SATA disk in qcow2 format", diskName, spec.Name).
			WithHint("Omit --format. A raw file is sparse too.")
	}
	if diskSpec.DropsFUA() {
		format = cmp.Or(format, specs.FormatRaw)
	}
	format = cmp.Or(format, from.Format)
	if format != specs.FormatRaw && format != specs.FormatQcow2 {
		return status, relocation, api.Errorf(api.Usage, "move disk %s of %s: there is no disk format %q: use raw or qcow2", diskName, spec.Name, format)
	}
	dir, err := m.destination(ctx, g, diskName, options)
	if err != nil {
		return status, relocation, err
	}
	status = api.DiskMove{VM: spec.Name, Disk: diskName, Node: m.Node, From: from.Path, To: from.Path, Format: format, State: api.DiskCopying}
	if format == from.Format && sameDirectory(dir, filepath.Dir(from.Path)) {
		status.State, status.Progress = api.DiskMoved, 1
		status.Warnings = []string{"the disk is there already"}
		return status, relocation, nil
	}
	if from.Path != diskSpec.Path && !options.Force {
		if err := g.Images.RefuseIfInternalSnapshots(ctx, "move a disk of", diskSpec); err != nil {
			return status, relocation, err
		}
	}
	file := spec.Name + "-" + diskSpec.Name
	if dir == g.Layout.DisksDir() {
		file = diskSpec.Name
	}
	relocation.To = vm.DiskFile{Path: vm.UnusedDiskPath(dir, file, format), Format: format}
	if options.Pool != "" && dir != g.Layout.DisksDir() {
		relocation.To = pool.NewFile(dir, spec, diskSpec.Name, format)
	}
	if relocation.To.Path == diskSpec.Path { // the spec names this path for the user's own file, so avoid it even though that file is gone
		relocation.To.Path = vm.UnusedDiskPath(dir, file+"-moved", format)
	}
	if diskSpec.IsShared() || m.pools.IsShared(options.Pool) {
		if relocation.NewSpec, err = m.planSharedMove(ctx, g, relocation.Disk, options.Pool, format); err != nil {
			return status, relocation, err
		}
		if relocation.NewSpec.IsShared() {
			relocation.To = g.DiskFile(*relocation.NewSpec)
		}
	}
	status.To = relocation.To.Path
	if err := m.storage.CheckStaysEncrypted(ctx, g, diskName, status.From, status.To); err != nil {
		return status, relocation, err
	}
	err = m.admit(ctx, g, &status, &relocation, options.Force)
	if from.Path == diskSpec.Path {
		status.Warnings = append(status.Warnings, fmt.Sprintf("%s is not removed, because you supplied it; delete it when you no longer need it", from.Path))
	}
	return status, relocation, err
}

// admit fills in the sizes of a relocation. It returns an error if the destination file system is
// too small or is a tmpfs.
func (m *Mover) admit(ctx context.Context, g *guest.Guest, status *api.DiskMove, relocation *replication.DiskRelocation, force bool) error {
	spec, dir := g.Spec(), filepath.Dir(disk.FollowSymlinks(relocation.To.Path))
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return err
	}
	relocation.Size = sizes[relocation.Disk].Size
	need, err := disk.AllocatedBytes(status.From)
	if err != nil {
		return err
	}
	if spec.Disks[relocation.Disk].Preallocate {
		need = max(need, relocation.Size)
	}
	relocation.RequiredBytes = need
	free, err := m.storage.Space.UnreservedBytes(dir)
	if err != nil {
		return err
	}
	admitted, err := admission.CheckDiskRelocation(spec.Name, status.Disk, dir, need, relocation.Size, free, force)
	m.capacity.RecordForced(spec.Name, admitted)
	status.Warnings = admitted.Warnings
	staysInPlace := relocation.ToUserFile || sameDirectory(dir, filepath.Dir(status.From))
	if err == nil && !staysInPlace {
		err = m.storage.CheckSandbox(ctx, "move disk "+status.Disk+" of "+spec.Name, relocation.To.Path)
	}

	due := g.State().Record().DuePools[status.Disk]
	isDueThere := due != "" && due == m.pools.Of(relocation.To.Path) // whoever added that pool has accepted its storage
	if err == nil && disk.IsInMemory(dir) && !force && !staysInPlace && !isDueThere {
		err = api.Errorf(api.Unsafe, "move disk %s of %s: %s is in the host's memory: the disk would be lost when the host restarts",
			status.Disk, spec.Name, dir)
	}
	return err
}

// destination returns the directory of the pool, or the directory, that options name.
func (m *Mover) destination(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions) (dir string, err error) {
	switch {
	case options.Pool == "":
		dir, err = m.directory(g, options.Directory)
	case options.Directory != "":
		err = errors.New("give a pool or a directory, not both")
	case options.Replica:
		dir, err := m.pools.ReplicaDir(ctx, options.Pool)
		return cmp.Or(dir, g.Layout.DisksDir()), err
	default:
		dir, err := m.pools.Dir(ctx, options.Pool)
		return cmp.Or(dir, g.Layout.DisksDir()), err
	}
	if err != nil {
		return "", api.Errorf(api.Usage, "move disk %s of %s: %v", diskName, g.Name(), err)
	}
	return dir, nil
}

// directory resolves and validates the destination directory. Directories of other guests are
// rejected, because they are deleted with those guests.
func (m *Mover) directory(g *guest.Guest, dir string) (string, error) {
	if dir == api.DefaultDirectory {
		return g.Layout.DisksDir(), nil
	}
	if !filepath.IsAbs(dir) {
		return "", fmt.Errorf("%q is not the absolute path of a directory", dir)
	}
	real, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return "", fmt.Errorf("look for the directory on node %s: %w", m.Node, err)
	}
	if info, err := os.Stat(real); err != nil || !info.IsDir() {
		return "", fmt.Errorf("%s is not a directory", dir)
	}
	if sameDirectory(real, g.Layout.DisksDir()) {
		return g.Layout.DisksDir(), nil
	}
	guests, err := filepath.EvalSymlinks(filepath.Dir(g.Layout.State))
	if err == nil && strings.HasPrefix(real+"/", guests+"/") {
		return "", fmt.Errorf("%s is managed by vmctl; use %q for the guest's default disk directory", dir, api.DefaultDirectory)
	}
	return filepath.Clean(dir), nil
}

func sameDirectory(a, b string) bool {
	one, err := os.Stat(a)
	other, failed := os.Stat(b)
	return a == b || err == nil && failed == nil && os.SameFile(one, other)
}

// planSharedMove checks a move of a disk into or out of a shared pool, and returns the disk's new spec.
func (m *Mover) planSharedMove(ctx context.Context, g *guest.Guest, i int, pool, format string) (*specs.Disk, error) {
	spec := g.Spec()
	d := spec.Disks[i]
	what := fmt.Sprintf("move disk %s of", d.Name)
	switch {
	case d.IsFirmwareOrTPM():
		return nil, api.Errorf(api.Usage, "%s %s: the state of its %s cannot be in a shared pool", what, spec.Name, d.Bus)
	case g.IsRunning():
		return nil, api.Errorf(api.Conflict, "%s %s: a disk moves into or out of a shared pool only while its guest is stopped", what, spec.Name).
			WithCause(model.CauseRunning).
			WithHint("First stop it with `vmctl vm stop %s`.", spec.Name)
	}
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return nil, err
	}
	d.Path, d.Pool, d.ReplicaPool, d.Volume, d.Format, d.Size = "", "", "", "", format, specs.Size(sizes[i].Size)
	if m.pools.IsShared(pool) {
		d.Pool, d.Volume = pool, specs.NewVolumeName(spec.Name, d.Name)
	} else if info := m.Peers.Info(m.Peers.PartnerOf(g.ID)); pool != specs.LocalPool {
		if there, found := info.Pools.Find(pool); found && !there.Shared { // the new replica goes there too
			d.Pool = pool
		}
	}
	spec.Disks = slices.Clone(spec.Disks)
	spec.Disks[i] = d
	_, err = guests.NewSpecGate(m.hardware, m.capacity, m.topology).Admit(ctx, guests.Proposal{Verb: what, Spec: spec, Guest: g})
	if err != nil {
		return nil, err
	}
	return &d, m.storage.ReserveSharedDisks(ctx, g, what)
}

// moveReplica relocates the replica of a disk. The guest's owner checks the guest, and then passes the
// request to the node that has the replica.
func (m *Mover) moveReplica(ctx context.Context, guestName, diskName string, options api.DiskMoveOptions, progress func(api.DiskMove)) (api.DiskMove, error) {
	g, err := m.Guests.Lookup(guestName)
	if err != nil {
		return api.DiskMove{}, err
	}
	if i, err := findDisk("move", g.Spec(), diskName); err != nil {
		return api.DiskMove{}, err
	} else if g.Spec().Disks[i].IsShared() {
		return api.DiskMove{}, api.Errorf(api.Conflict, "move the replica of disk %s of %s: a shared disk has no replica", diskName, g.Name())
	}
	what := fmt.Sprintf("move the replica of disk %s of %s", diskName, g.Name())
	if options.Format != "" && options.Format != specs.FormatRaw || options.Directory == api.OriginalFile {
		return api.DiskMove{}, api.Errorf(api.Usage, "%s: a replica is a raw file in a pool or directory", what)
	}
	if !g.IsOwner() {
		status, err := m.moveLocalReplica(ctx, g, diskName, options, progress)
		return status, relocationError(g.Name(), diskName, err)
	}
	partner := m.Peers.PartnerOf(g.ID)
	switch info := m.Peers.Info(partner); {
	case g.Spec().Protection.Level == specs.ProtectNone || partner == "":
		return api.DiskMove{}, api.Errorf(api.Conflict, "%s: the guest is not protected, so it has no replica", what)
	case !m.Peers.IsReachable(partner):
		return api.DiskMove{}, api.Errorf(api.Unreachable, "%s: node %s does not answer", what, partner)
	case len(info.Pools) == 0:
		return api.DiskMove{}, api.Errorf(api.Unreachable, "%s: node %s has not reported its pools yet", what, partner).WithHint("Try again.")
	}
	var hold sync.WaitGroup
	switched := make(chan struct{})
	status, err := peerapi.Client(m.Peers, partner).MoveDisk(ctx, g.ID, diskName, options, func(m api.DiskMove) error {
		if m.Ready {
			hold.Go(func() { holdForReplicaMove(ctx, g, switched) })
		} else if m.State != api.DiskMoved {
			progress(m)
		}
		return nil
	})
	close(switched)
	hold.Wait()
	if err == nil && m.Peers.SyncIfReachable(ctx, partner) == nil {
		status.Warnings = append(status.Warnings, m.storage.DiskWarnings(g, diskName)...)
	}
	return status, err
}

// holdForReplicaMove gives way to another command, which may take longer than the partner waits.
func holdForReplicaMove(ctx context.Context, g *guest.Guest, switched <-chan struct{}) {
	g.TryStep(func() {
		if err := g.Primary.HoldForReplicaMove(ctx, switched); err != nil {
			g.Log.Info("the move of the replica needs a resync", "reason", err)
		}
	})
}

func (m *Mover) moveLocalReplica(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions,
	progress func(api.DiskMove),
) (status api.DiskMove, err error) {
	command := guest.Command{
		Kind: operation.MoveReplicaDisk, Params: operation.MoveDiskParams{Disk: diskName}, Attempt: "move the replica of disk " + diskName + " of",
	}
	err = g.Do(ctx, command, func(ctx context.Context, _ *guest.Operation) (err error) {
		status, err = m.relocateReplica(ctx, g, diskName, options, progress)
		return err
	})
	return status, err
}

func (m *Mover) relocateReplica(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions,
	progress func(api.DiskMove),
) (api.DiskMove, error) {
	dir, err := m.destination(ctx, g, diskName, options)
	if err != nil {
		return api.DiskMove{}, err
	}
	from := g.DiskLayout().DiskFile(specs.Disk{Name: diskName}, true).Path
	status := api.DiskMove{VM: g.Name(), Disk: diskName, Node: m.Node, From: from, To: from, Format: specs.FormatRaw, State: api.DiskMoved, Progress: 1}
	if sameDirectory(dir, filepath.Dir(from)) {
		status.Warnings = []string{"the replica is there already"}
		return status, nil
	}
	if status.To = pool.NewFile(dir, g.Spec(), diskName, specs.FormatRaw).Path; dir == g.Layout.DisksDir() {
		status.To = vm.UnusedDiskPath(dir, diskName, specs.FormatRaw)
	}
	if err := m.storage.CheckStaysEncrypted(ctx, g, diskName, from, status.To); err != nil {
		return status, err
	}
	need, err := disk.AllocatedBytes(from)
	if err != nil {
		return status, err
	}
	free, err := m.storage.Space.UnreservedBytes(dir)
	if err != nil {
		return status, err
	}
	admitted, err := admission.CheckDiskRelocation(g.Name(), diskName, dir, need, need, free, options.Force)
	if err != nil {
		return status, err
	}
	status.Warnings, status.TotalBytes = admitted.Warnings, need
	defer m.storage.Space.Reserve(dir, need, func() int64 { return storage.WrittenBytes(status.To) })()
	began, reported := time.Now(), time.Time{}
	err = g.Secondary.RelocateImage(ctx, diskName, status.To, func(done, total int64) {
		if time.Since(reported) >= relocationProgressInterval {
			reported = time.Now()
			progress(copyingStatus(status, done, total, time.Since(began)))
		}
	}, func() {
		ready := copyingStatus(status, need, need, time.Since(began))
		ready.Ready = true
		progress(ready)
	})
	if err != nil {
		return status, err
	}
	status.CopiedBytes = need
	m.Journal.Record(events.Info, "replica-moved", g.Name(),
		fmt.Sprintf("the replica of disk %s of %s is in %s now; before it was in %s", diskName, g.Name(), status.To, from))
	return status, nil
}
