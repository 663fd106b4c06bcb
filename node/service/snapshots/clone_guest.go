package snapshots

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// CloneGuest creates a guest with copies of another guest's present disks.
func (c *Cloner) CloneGuest(ctx context.Context, guestName string, options api.CloneOptions,
	progress func(api.SnapshotProgress),
) (work api.SnapshotProgress, err error) {
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	if options.Memory {
		return work, api.Errorf(api.Usage, "clone %s: a clone with a new identity must boot", guestName).
			WithHint("`vmctl snapshot clone --memory` resumes a copy.")
	}
	if _, err := withCloneAddresses(g.Spec(), g.Spec(), options); err != nil {
		return work, err
	}
	if err := errors.Join(c.CheckNewGuestName(options.Name), c.capacity.CheckNodeAcceptsGuests("create", options.Name)); err != nil {
		return work, err
	}
	if err := c.checkDestination(options); err != nil {
		return work, err
	}

	err = c.Guests.DoCreation(ctx, operation.Clone, options.Name, func(ctx context.Context, op *guest.Creation) error {
		work, err = c.cloneGuest(ctx, op, g, options, progress)
		return err
	})
	return work, err
}

func (c *Cloner) cloneGuest(ctx context.Context, op *guest.Creation, g *guest.Guest, options api.CloneOptions,
	progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	work := api.SnapshotProgress{VM: options.Name, Phase: api.SnapshotTaking}
	if err := op.Store(); err != nil {
		return work, err
	}
	c.planClone(op, options)
	progress(work)

	var clone api.VM
	err := c.snapshots.WithCapture(ctx, g, "clone", api.SnapshotOptions{NoMemory: true}, func(ctx context.Context, from *Capture) (err error) {
		work.Warnings = from.Warnings
		clone, err = c.createFromCapture(ctx, from, options, &work, progress)
		return err
	})
	if errors.Is(err, disk.ErrFreeSpaceReserved) {
		return work, api.Errorf(api.Conflict, "clone %s: %v", g.Name(), err)
	}
	if err != nil {
		return work, snapshotError("clone "+g.Name(), err)
	}

	c.Journal.Record(events.Info, "snapshot-cloned", clone.Name, fmt.Sprintf("%s was cloned from %s", clone.Name, g.Name()))
	return c.finishClone(ctx, op, clone, g.Spec(), options, work, progress)
}

// createFromCapture creates a stopped guest with a new identity.
func (c *Cloner) createFromCapture(ctx context.Context, from *Capture, options api.CloneOptions, work *api.SnapshotProgress,
	progress func(api.SnapshotProgress),
) (api.VM, error) {
	original, err := c.checkStaysEncrypted(ctx, Resized(snapshot.Snapshot{Record: from.Record}, options.GuestSize), options)
	if err != nil {
		return api.VM{}, err
	}
	spec, warnings, err := withCloneNetwork(cloneHardware(original, options.Name), original.Spec, options)
	if err != nil {
		return api.VM{}, err
	}
	work.Warnings = append(work.Warnings, warnings...)

	dir, err := os.MkdirTemp(c.StateDir, clonePrefix) // if the agent is killed, its next start removes this directory
	if err != nil {
		return api.VM{}, err
	}
	defer os.RemoveAll(dir)
	spec, err = withBootFileCopies(spec, from.request.BootFiles, dir)
	if err != nil {
		return api.VM{}, err
	}

	dataSizes := map[string]int64{}
	for _, d := range from.Spec.Disks {
		contents, err := from.OpenDisk(ctx, d.Name)
		if err != nil {
			return api.VM{}, err
		}
		dataSizes[d.Name] = spaceForCopy(contents, from.guest.DiskFile(d).Path)
		work.TotalBytes += contents.DataSize()
	}

	work.Phase = api.SnapshotRestoring
	return c.creator.CreateCopy(ctx, spec, dataSizes, options.Force, func(ctx context.Context, l vm.Layout) error {
		return from.Read(ctx, func(ctx context.Context) error { return copyDisks(ctx, from, spec, l, work, progress) })
	})
}

// spaceForCopy allows for volumes, which seem to be full of data although they are thin.
func spaceForCopy(contents *disk.Contents, path string) int64 {
	if !disk.IsVolume(path) {
		return contents.DataSize()
	}

	allocated, err := disk.AllocatedBytes(path)
	if err != nil {
		return contents.DataSize()
	}
	return min(contents.DataSize(), allocated)
}

// withBootFileCopies copies a guest's kernel and initrd into dir, so that the spec of its clone does not refer to that guest.
func withBootFileCopies(spec specs.Spec, files map[string]string, dir string) (specs.Spec, error) {
	for part, path := range map[string]*string{snapshot.KernelPartName: &spec.Kernel, snapshot.InitrdPartName: &spec.Initrd} {
		if *path == "" {
			continue
		}
		*path = filepath.Join(dir, part)
		if err := copyBootFile(files[part], *path); err != nil {
			return spec, err
		}
	}
	return spec, nil
}

func copyBootFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()

	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}

// copyDisks fills the blank disks of a new guest.
func copyDisks(ctx context.Context, from *Capture, spec specs.Spec, l vm.Layout, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	var done atomic.Int64
	update := *work
	progress(update)
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, progressInterval, func() {
			update.DoneBytes = done.Load()
			update.Progress = float64(update.DoneBytes) / float64(max(update.TotalBytes, 1))
			progress(update)
		})
	})()

	for _, d := range spec.Disks {
		contents, err := from.OpenDisk(ctx, d.Name)
		if err != nil {
			return err
		}
		err = contents.CopyTo(ctx, l.DiskFile(d, false).Path, func(bytes int64) { done.Add(bytes) })
		if err != nil {
			return fmt.Errorf("copy disk %s: %w", d.Name, err)
		}
	}
	work.DoneBytes = done.Load()
	return nil
}

// identityWarnings names what a clone keeps of its original's identity, or lacks.
func identityWarnings(original specs.Spec, options api.CloneOptions) (warnings []string) {
	if original.CloudInit == nil && len(options.IP) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s has no cloud-init settings: --ip takes effect only if cloud-init is installed in it; "+
			"otherwise %s keeps its address, host name and SSH host keys", original.Name, options.Name))
	} else if original.CloudInit == nil && len(original.NICs) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s has no cloud-init, so the host name, "+
			"SSH host keys and any static address inside %s are those of %s", original.Name, options.Name, original.Name))
	}
	if settings := original.CloudInit; settings != nil && settings.Gateway != "" {
		if cloned := settings.ForCloneAt(options.IP, options.Gateway, options.DNS); cloned.Gateway == "" && len(cloned.StaticAddresses()) > 0 {
			warnings = append(warnings, fmt.Sprintf("%s has no gateway, because %s is outside its network; "+
				"set one with `vmctl vm set %[1]s --gateway`", options.Name, settings.Gateway))
		}
	}
	return warnings
}
