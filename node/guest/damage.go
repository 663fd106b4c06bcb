package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"vmctl/node/pool"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A change of a stopped guest's image is either the user's edit, which the replica must follow, or damage, from which the
// replica must be spared.

// Images examines the disk images of a guest on this node.
type Images struct {
	guest       *state.Guest
	lease       leaseClient
	runner      diskInspector
	pools       *pool.Manager
	host        *vm.Host
	diskTimeout time.Duration

	intactImages sync.Map // by disk, the change token of the last qcow2 image that checkMetadata has passed
}

// diskInspector reads images within a guest's sandbox. *run.Runner implements it.
type diskInspector interface {
	InspectDisk(ctx context.Context, g *state.Guest, d specs.Disk) (disk.Info, error)
	CheckDiskBackingFilesAllowed(g *state.Guest, d specs.Disk) error
}

// ImageDamage describes the first damaged image of a stopped, protected guest, and returns "" for any other guest. After an error,
// neither the images nor the replica may prevail, because a change could be either an edit or damage.
func (im *Images) ImageDamage(ctx context.Context) (string, error) {
	return im.damageOf(ctx, im.guest.Spec().LocalDisks())
}

func (im *Images) damageOf(ctx context.Context, disks []specs.Disk) (string, error) {
	g := im.guest
	if now := g.State(); now.IsRunning() || now.PendingFailover() != nil || now.PendingRestore() != nil || !g.HasConfiguredProtection() {
		return "", nil
	}
	if failure := g.State().LocalState().DiskFailure; failure != "" && im.lease.isReplicaEligible(ctx) {
		return failure, nil
	}
	g.StoreReplicatedSizes(ctx)
	for _, d := range disks {
		err := im.checkLength(ctx, d, 0) // an image grows to its spec's size only at the next start
		if token, _ := im.intactImages.Load(d.Name); err == nil && (token == suspect || !g.Ledger().IsUndisturbed(d.Name)) {
			err = im.checkMetadata(ctx, d)
		}
		switch {
		case ctx.Err() != nil:
			return "", context.Cause(ctx)
		case errors.Is(err, disk.ErrDamaged) || disk.IsStorageFailure(err):
			return cmp.Or(im.unreachableDisk(ctx, d), fmt.Sprintf("disk %s: %v", d.Name, err)), nil
		case err != nil:
			return "", fmt.Errorf("examine disk %s: %w", d.Name, err)
		}
	}
	return "", nil
}

// unreachableDisk describes the first of the disks whose storage is locked or away, or returns "". Its image is probably
// intact, so nobody must be told to give it up.
func (im *Images) unreachableDisk(ctx context.Context, disks ...specs.Disk) string {
	for _, d := range disks {
		if problem := im.pools.Unreachable(ctx, im.guest.DiskFile(d).Path); problem != "" {
			return fmt.Sprintf("disk %s: %s; unlock, mount or repair that storage", d.Name, problem)
		}
	}
	return ""
}

// suspect stands in Images.intactImages for an image that must be checked although nothing has written to it.
const suspect = "suspect"

// SuspectImages follows a failure to open the guest's images. A drive can damage them without changing their fingerprints.
func (im *Images) SuspectImages() {
	for _, d := range im.guest.Spec().LocalDisks() {
		im.intactImages.Store(d.Name, suspect)
	}
}

// RefuseIfInternalSnapshots fails if a disk's image holds more than a copy of its content would.
func (im *Images) RefuseIfInternalSnapshots(ctx context.Context, attempt string, d specs.Disk) error {
	g := im.guest
	if g.DiskFile(d).Format != specs.FormatQcow2 {
		return nil
	}
	info, err := im.runner.InspectDisk(ctx, g, d)
	if !info.HasSnapshots {
		return err
	}
	return refuse(g, attempt, "%s has internal snapshots, which the copy would lack", g.DiskFile(d).Path).
		WithHint("Save them with `qemu-img convert -l`, and repeat the command with --force.")
}

// DamagedImage applies while the replica of a stopped guest may be its only intact copy.
func DamagedImage(ctx context.Context, g *Guest, attempt string) error {
	return g.Images.RefuseIfDamaged(ctx, attempt, g.Spec().LocalDisks())
}

// RefuseIfDamaged is like DamagedImage for some of the guest's disks.
func (im *Images) RefuseIfDamaged(ctx context.Context, attempt string, disks []specs.Disk) error {
	g := im.guest
	err := refuseIfGivenUp(g, attempt)
	if err != nil {
		return err
	}

	damage, err := im.damageOf(ctx, disks)
	if damage == "" {
		return err
	}
	if unreachable := im.unreachableDisk(ctx, disks...); unreachable != "" {
		refusal := refuse(g, attempt, "node %s cannot reach %s", g.NodeName(), unreachable)
		if !im.lease.isReplicaEligible(ctx) {
			return refusal
		}
		return refusal.WithHint("Or move the guest to its replica with `vmctl migrate %s`.", g.Name())
	}
	refusal := refuse(g, attempt, "an image is not intact on node %s: %s", g.NodeName(), damage)
	if !im.lease.isReplicaEligible(ctx) {
		return refusal.WithHint("Repair that image, or restore a snapshot or a backup. To use it as it is, run `vmctl vm set %s --protection none`.", g.Name())
	}
	return refusal.WithHint("Repair that image, or move the guest to its replica with `vmctl migrate %s`.", g.Name())
}

// checkIntact returns an error unless the disk can be read and is not cut short. Unlike for a failover, any error counts.
func (im *Images) checkIntact(ctx context.Context, d specs.Disk) error {
	minSize := int64(1)
	if d.IsFirmwareOrTPM() {
		minSize = 0
	} else if im.guest.DiskFile(d).Format == specs.FormatRaw {
		minSize = max(minSize, int64(d.Size))
	}
	if err := im.checkLength(ctx, d, minSize); err != nil {
		return err
	}
	probeCtx, cancel := context.WithTimeout(ctx, im.diskTimeout)
	defer cancel()
	if err := disk.ProbeImage(probeCtx, im.guest.DiskFile(d).Path, false); err != nil {
		return err
	}
	return im.checkMetadata(ctx, d)
}

// checkLength fails unless an image file has minSize and, if it is raw, the size of its last resync.
func (im *Images) checkLength(ctx context.Context, d specs.Disk, minSize int64) error {
	ctx, cancel := context.WithTimeout(ctx, im.diskTimeout)
	defer cancel()
	file := im.guest.DiskFile(d)
	stat := func() (os.FileInfo, error) { return os.Stat(file.Path) }
	info, err := disk.WithinDeadline(ctx, file.Path, stat)
	if err != nil && disk.IsThinVolume(file.Path) {
		im.pools.ProblemAt(ctx, file.Path) // activates the volume after a reboot
		info, err = disk.WithinDeadline(ctx, file.Path, stat)
	}
	if err != nil || !info.Mode().IsRegular() {
		return err
	}
	if file.Format == specs.FormatRaw {
		const padding = 511 // QEMU rounds a file up to whole sectors
		minSize = max(minSize, im.guest.ReplicatedSize(d)-padding)
	}
	if info.Size() < minSize {
		return fmt.Errorf("%w: %s is cut short at %d bytes", disk.ErrDamaged, file.Path, info.Size())
	}
	return nil
}

// checkMetadata reads all tables of a qcow2 image, unless it has found the same content intact before.
func (im *Images) checkMetadata(ctx context.Context, d specs.Disk) error {
	g := im.guest
	file := g.DiskFile(d)
	if file.Format != specs.FormatQcow2 {
		return nil
	}
	if err := im.runner.CheckDiskBackingFilesAllowed(g, d); err != nil {
		return err
	}
	if path := g.ShortenedReferencedFile(d); path != "" {
		return fmt.Errorf("%w: %s is cut short", disk.ErrDamaged, path)
	}
	token := g.DiskFileChangeToken(d)
	if intact, _ := im.intactImages.Load(d.Name); token != "" && intact == token {
		return nil
	}
	used, _ := disk.AllocatedBytes(file.Path) // a spec need not have a size
	err := vm.QEMUImgFor(*im.host, g.Layout).CheckQcow2(ctx, file.Path, max(used, int64(d.Size)))
	if err == nil {
		im.intactImages.Store(d.Name, token)
	}
	return err
}

// CopiedByMove returns a Conflict that applies if a pool's new path may hold an outdated copy of an image, which would count as an
// edit, and so overwrite an in-sync replica.
func CopiedByMove(move pool.Move) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		if !g.IsOwner() || !g.HasConfiguredProtection() || g.State().PendingFailover() != nil || !g.Lease.isReplicaEligible(ctx) {
			return nil
		}
		for _, d := range g.Spec().LocalDisks() {
			if old := g.DiskFile(d).Path; move.Path(old) != old && !g.Ledger().IsImageAt(d.Name, move.Path(old)) {
				return refuse(g.Guest, attempt, "%s may be an outdated copy, and would overwrite the replica", move.Path(old)).
					WithHint("First move the guest to its replica with `vmctl migrate %s`.", g.Name())
			}
		}
		return nil
	}
}

// StreamedDuringMove returns a Conflict that applies if a pool's new path may hold a copy of an image that an instant restore was writing to.
// Such a copy has the backup as its backing file, because the header is copied first and rewritten last.
func StreamedDuringMove(move pool.Move) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		if Streaming(ctx, g, attempt) != nil {
			return refuse(g.Guest, attempt, "its disks are still being streamed from a backup").
				WithHint("Keep the original pool at %s until they are complete, or remove the guest.", move.From)
		}
		ctx, cancel := context.WithTimeout(ctx, g.Images.diskTimeout)
		defer cancel()
		for _, d := range g.Spec().LocalDisks() {
			file := g.DiskFile(d)
			path := move.Path(file.Path)
			if !g.IsOwner() || file.Format != specs.FormatQcow2 || path == file.Path {
				continue
			}
			isIncomplete, err := disk.WithinDeadline(ctx, path, func() (bool, error) { return disk.HasNBDBacking(path, g.Layout.InstantRestoreNBDSocket(), d.Name) })
			if err != nil && !errors.Is(err, os.ErrNotExist) {
				return fmt.Errorf("%s %s: %w", attempt, g.Name(), err)
			}
			if isIncomplete {
				return refuse(g.Guest, attempt, "%s is incomplete, because it was copied during an instant restore", path).
					WithHint("Copy it again from the original pool, or remove the guest and restore it again.")
			}
		}
		return nil
	}
}

// probeDisks describes the first disk whose storage has failed, or returns "".
func (im *Images) probeDisks(ctx context.Context) string {
	g := im.guest
	probeCtx, cancel := context.WithTimeout(ctx, im.diskTimeout)
	defer cancel()
	for _, d := range g.Spec().LocalDisks() {
		if path := g.DiskFile(d).Path; disk.IsThinVolume(path) {
			im.pools.ProblemAt(probeCtx, path) // activates the volume after a reboot
		}
		if err := disk.ProbeImage(probeCtx, g.DiskFile(d).Path, false); disk.IsStorageFailure(err) && ctx.Err() == nil {
			return cmp.Or(im.unreachableDisk(ctx, d), err.Error())
		}
	}
	return ""
}

// InspectDisk returns the image information of one of the guest's disks. It fails if the image refers
// to a file that the guest's sandbox hides.
func (im *Images) InspectDisk(ctx context.Context, d specs.Disk) (disk.Info, error) {
	return im.runner.InspectDisk(ctx, im.guest, d)
}
