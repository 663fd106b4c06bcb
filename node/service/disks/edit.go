package disks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Editor adds, removes and enlarges the disks of guests.
type Editor struct {
	service.Base
	pools    *pool.Manager
	hardware *hardware.Service
	capacity *capacity.Service
	storage  *storage.Service
	editor   *guests.Editor
	viewer   *status.Viewer
}

// NewEditor returns an Editor.
func NewEditor(base service.Base, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service, storage *storage.Service,
	editor *guests.Editor, viewer *status.Viewer,
) *Editor {
	return &Editor{Base: base, pools: pools, hardware: hardware, capacity: capacity, storage: storage, editor: editor, viewer: viewer}
}

// AddDisk attaches a disk to a guest.
func (e *Editor) AddDisk(ctx context.Context, guestName string, d specs.Disk, skipAdmission bool) (api.VM, error) {
	return e.editor.Reconfigure(ctx, guestName, operation.AddDisk, skipAdmission, func(g *guest.Guest) (guests.SpecChange, error) {
		spec := g.Spec()
		d.Name = cmp.Or(d.Name, spec.FreeDiskName(g.State().Record().Pending.Disks()...))
		if spec.HasHotplug() && (d.Bus == specs.BusVirtio || d.Bus == "" && (spec.OS != specs.OSWindows || g.IsRunning())) {
			d.Bus, d.Removable = specs.BusVirtio, true
		}
		var source disk.Image
		if d.Image != "" && e.storage.WithRoundedSize(spec.UUID, d, 1) != d {
			source, _ = disk.InspectImage(ctx, disk.QEMUImg{Path: e.hardware.Host.QEMUImg}, d.Image) // createDiskFile reports any error
		}
		d = e.storage.WithVolume(spec.Name, e.storage.WithRoundedSize(spec.UUID, d, source.Size))
		if g.IsRunning() && disk.IsRBD(g.DiskFile(d).Path) && !g.Layout.CanOpenRBD() {
			return guests.SpecChange{}, guests.NeedsRestartError{Refusal: api.Errorf(api.Conflict,
				"add a disk to %s: its QEMU has no access to Ceph, so it can get its first RBD disk only while it is stopped", spec.Name)}
		}
		add := func(op *guest.Operation, spec specs.Spec, change func() error) ([]string, error) {
			d := spec.Disks[len(spec.Disks)-1]
			if d.IsShared() { // nothing else would find the volume after a crash
				var warnings []string
				err := g.Primary.Relocator.CreateFilesWithCleanup(ctx, []string{g.DiskFile(d).Path}, func(ctx context.Context) (err error) {
					if warnings, err = e.createDiskFile(ctx, g, op, d, skipAdmission); err != nil {
						return err
					}
					return change()
				})
				return warnings, err
			}
			warnings, err := e.createDiskFile(ctx, g, op, d, skipAdmission)
			if err != nil {
				return nil, err
			}
			if d.Image != "" || d.Path != "" {
				defer g.Primary.ForgetAddedDisk()
				err = op.WithoutLock("add a disk to", func() error { g.Primary.CopyAddedDisk(ctx, spec, d); return ctx.Err() })
			}
			if err == nil {
				err = change()
			}
			switch {
			case err == nil || diskIndex(g.Spec(), d.Name) >= 0:
			case d.Path == "":
				err = errors.Join(err, disk.Remove(g.DiskFile(d).Path))
			default:
				err = errors.Join(err, g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(d.Name) }))
			}
			return warnings, err
		}
		return guests.SpecChange{Spec: specs.EditDisks(spec, -1, d), Disk: d.Name, WithDiskFileChanges: add}, nil
	})
}

// createDiskFile creates the image of a new disk, or validates and records the user's file of a
// path= disk.
func (e *Editor) createDiskFile(ctx context.Context, g *guest.Guest, op *guest.Operation, d specs.Disk, force bool) (warnings []string, err error) {
	d.Slot, d.Removable = 0, false
	diskOnly := specs.Spec{Name: g.Name(), Memory: 16 * specs.MiB, Disks: []specs.Disk{d}}.WithDefaults(e.hardware.Host)
	if err := vm.Validate(diskOnly, e.hardware.Host); err != nil {
		return nil, err
	}
	images, err := vm.InspectSourceImages(ctx, diskOnly, e.hardware.Host, e.Guests.UsedDiskPaths("")...)
	if errors.Is(err, disk.ErrDownloadNotStandalone) || errors.Is(err, disk.ErrForeignFile) {
		return nil, api.Errorf(api.Unsafe, "%v", errors.Unwrap(err))
	}
	if err != nil {
		return nil, errors.Unwrap(err)
	}
	diskOnly.Protection = g.Spec().Protection
	if warnings, err = e.storage.AdmitDisks(ctx, diskOnly, images, force); err != nil {
		return nil, err
	}
	warnings = append(images.ReferencedFileWarnings(diskOnly), warnings...)
	pooled, err := e.storage.PlaceNewDisks(ctx, g.Spec(), diskOnly.Disks[0])
	if err != nil {
		return nil, err
	}
	if d.IsShared() {
		if err := e.storage.CheckSandbox(ctx, "add a disk to "+g.Name(), g.DiskFile(d).Path); err != nil {
			return nil, err
		}
	}
	var inPool vm.DiskFile
	if len(pooled) > 0 {
		inPool = vm.DiskFile{Path: pooled[0].Path, Format: pooled[0].Format}
		if err := e.storage.CheckSandbox(ctx, "add a disk to "+g.Name(), inPool.Path); err != nil {
			return nil, err
		}
	}
	if err := g.UpdateLocalState(func(p *records.LocalState) {
		if p.SetDiskFile(d.Name, inPool); d.IsShared() {
			p.WriterBoot = e.Boot.ID()
		}
	}); err != nil {
		return nil, err
	}
	file, used := g.DiskFile(d), e.Guests.UsedDiskPaths("")
	if d.Path != "" {
		if other, err := disk.FindSameFile(d.Path, used); err != nil || other != "" {
			return nil, cmp.Or(err, error(api.Errorf(api.Conflict, "add a disk to %s: %s is a disk of a guest already", g.Name(), d.Path)))
		}
		if err := e.storage.CheckUserDiskPaths("add a disk to "+g.Name(), diskOnly.Disks[0]); err != nil {
			return nil, err
		}
		return warnings, g.UpdateLocalState(func(p *records.LocalState) { p.UseUserSuppliedDiskFile(diskOnly.Disks[0]) })
	}
	// After a restore or relocation, the default path may belong to another disk or be awaiting
	// deletion.
	if taken := slices.Concat(used, g.State().LocalState().Unused); slices.Contains(taken, file.Path) && !d.IsShared() {
		for n := 2; slices.Contains(taken, file.Path); n++ {
			file.Path = vm.UnusedDiskPath(g.Layout.DisksDir(), fmt.Sprintf("%s-%d", d.Name, n), file.Format)
		}
		if err := g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile(d.Name, file) }); err != nil {
			return nil, err
		}
	}
	if _, err := os.Lstat(file.Path); err == nil { // left by an interrupted attempt
		message, err := g.RemovedDisks.KeepDiskFile(d.Name, file)
		if warnings = append(warnings, message); err != nil {
			return nil, err
		}
	}
	op.Plan(operation.DiskFileParams{Disk: d.Name, File: file.Path, DeletesFile: true})
	if err := op.Store(); err != nil {
		return nil, err
	}
	request := disk.CreateOptions{Path: file.Path, Format: file.Format, Size: int64(d.Size), Preallocate: d.Preallocate}
	create := func() error { return images[d.Name].CopyTo(ctx, disk.QEMUImg{Path: e.hardware.Host.QEMUImg}, request) }
	if d.Image == "" && !d.Preallocate {
		return warnings, create()
	}
	if err = op.WithoutLock("add a disk to", create); err != nil && !d.IsShared() {
		err = errors.Join(err, g.DeleteDiskFile(file.Path))
	}
	return warnings, err
}

// RemoveDisk detaches a disk from a guest. The disk's file is deleted only if deleteFile is set and
// the user did not supply the file (path=).
func (e *Editor) RemoveDisk(ctx context.Context, guestName, diskName string, deleteFile bool) (api.VM, error) {
	if g, err := e.OwnedGuest(guestName); err == nil && (specs.Spec{Disks: g.State().Record().Pending.Disks()}).HasDisk(diskName) {
		return e.editor.DiscardPendingDisk(ctx, guestName, diskName)
	}
	if g, err := e.OwnedGuest(guestName); err == nil && g.Spec().AttachmentIndex(diskName) >= 0 {
		return e.editor.Reconfigure(ctx, guestName, operation.Change, false, func(g *guest.Guest) (guests.SpecChange, error) {
			spec := g.Spec()
			if spec.Attachments = slices.DeleteFunc(slices.Clone(spec.Attachments), func(a specs.Attachment) bool { return a.Name == diskName }); len(spec.Attachments) == 0 {
				spec.Attachments = nil
			}
			return guests.SpecChange{Spec: spec}, nil
		})
	}
	return e.editor.Reconfigure(ctx, guestName, operation.RemoveDisk, false, func(g *guest.Guest) (guests.SpecChange, error) {
		spec := g.Spec()
		i := diskIndex(spec, diskName)
		if i < 0 || spec.Disks[i].IsFirmwareOrTPM() {
			return guests.SpecChange{}, api.Errorf(api.NotFound, "remove disk %s of %s: it has no removable disk of that name", diskName, guestName).
				WithHint("See `vmctl vm show %s`.", guestName)
		}
		d := spec.Disks[i]
		file, keeps := g.DiskFile(d), !deleteFile || d.Path != ""
		if !deleteFile {
			if err := CheckKeepable(ctx, e.pools, g, d); err != nil {
				return guests.SpecChange{}, err
			}
		}
		remove := func(op *guest.Operation, _ specs.Spec, change func() error) ([]string, error) {
			if d.IsShared() && !g.IsRunning() {
				if err := e.storage.ReserveSharedDisks(ctx, g, "remove a disk of"); err != nil {
					return nil, err
				}
			}
			op.Plan(operation.DiskFileParams{Disk: d.Name, File: file.Path, DeletesFile: !keeps})
			if err := op.Store(); err != nil {
				return nil, err
			}
			if err := change(); err != nil {
				return nil, err
			}
			dispose := g.RemovedDisks.KeepDiskFile
			if !keeps {
				dispose = func(name string, file vm.DiskFile) (string, error) { return e.deleteDiskFile(ctx, g, name, file) }
			}
			message, err := dispose(d.Name, file)
			if err != nil {
				return nil, fmt.Errorf("disk %s is removed from %s, but its data is still in %s: %w", d.Name, g.Name(), file.Path, err)
			}
			messages := []string{message}
			if d.Path != "" && file.Path != d.Path {
				messages = append(messages, fmt.Sprintf("%s is kept too, and may be outdated: the guest was no longer using it", d.Path))
			}
			return messages, g.RemovedDisks.ForgetDiskFile(d.Name, file) // last, so that the next agent finds the file after a crash
		}
		return guests.SpecChange{Spec: specs.EditDisks(spec, i), Disk: d.Name, WithDiskFileChanges: remove}, nil
	})
}

// CheckKeepable refuses to remove a protected disk whose file is damaged or out of reach. The partner deletes
// the replica of a removed disk, which may then be the only copy.
func CheckKeepable(ctx context.Context, pools *pool.Manager, g *guest.Guest, d specs.Disk) error {
	if d.IsShared() || g.Spec().Protection.Level == specs.ProtectNone {
		return nil
	}
	path := g.DiskFile(d).Path
	problem := pools.Unreachable(ctx, path)
	if problem == "" && disk.IsMissing(path) {
		problem = path + " is missing"
	}
	if problem == "" {
		return g.Images.RefuseIfDamaged(ctx, "remove a disk of", []specs.Disk{d})
	}
	return api.Errorf(api.Unsafe, "remove disk %s of %s: node %s cannot keep its data, and its replica would be deleted: %s",
		d.Name, g.Name(), g.NodeName(), problem).WithHint("Bring the storage back, or give up the data with --delete.")
}

// deleteDiskFile deletes the file of a removed disk. It logs and returns a message that says so.
func (e *Editor) deleteDiskFile(ctx context.Context, g *guest.Guest, diskName string, file vm.DiskFile) (text string, err error) {
	ctx = context.WithoutCancel(ctx)
	wasMissing := e.pools.Of(file.Path) == "" && disk.IsMissing(file.Path)
	left, err := e.pools.Delete(ctx, file.Path)
	switch {
	case err != nil:
		return "", err
	case left != "":
		text = fmt.Sprintf("disk %s of %s is left in %s on node %s: %s", diskName, g.Name(), file.Path, e.Node, left)
	case wasMissing:
		text = fmt.Sprintf("disk %s of %s was not found in %s on node %s; if its file system is not mounted, delete it yourself",
			diskName, g.Name(), file.Path, e.Node)
	default:
		text = fmt.Sprintf("disk %s of %s is deleted: %s on node %s", diskName, g.Name(), file.Path, e.Node)
	}
	e.Journal.Record(events.Info, "disk-removed", g.Name(), text)
	return text, nil
}

func diskIndex(spec specs.Spec, name string) int {
	return slices.IndexFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == name })
}
