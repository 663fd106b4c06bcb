package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm"
)

// CloneSnapshot implements api.Snapshotter.
func (s *Snapshots) CloneSnapshot(ctx context.Context, vmName, name string, options api.CloneOptions, tell func(api.SnapshotWork)) (work api.SnapshotWork, err error) {
	if err := s.Nameable(options.Name); err != nil {
		return work, err
	}
	one, err := s.named(ctx, vmName, name)
	if err != nil {
		return work, err
	}
	if err := one.Whole(); err != nil {
		return work, err
	}
	if options.Memory && !one.Memory {
		return work, api.Errorf(api.Usage, "clone %s: snapshot %s has no memory", vmName, name).WithHint("Leave --memory out: then the new guest boots.")
	}
	work = api.SnapshotWork{VM: options.Name, Snapshot: one.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(s.Commands.StateDir, clonePrefix) // Sweep removes it if the agent is killed
	if err != nil {
		return work, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloned(ctx, one, options.Name, dir)
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	for i, nic := range spec.NICs {
		if options.Memory && (nic.Filter != "" || len(nic.IP) > 0) {
			spec.NICs[i].Filter, spec.NICs[i].IP = "", nil
			work.Warnings = append(work.Warnings, fmt.Sprintf("card %d of %s has no filter: until the guest boots it sends with the MAC address of %s", i, options.Name, one.Spec.Name))
		}
	}
	v, err := s.Commands.Create(ctx, spec, options.Force, s.filler(one, spec, &work, tell))
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	s.Commands.Journal.Record(events.Info, "snapshot-cloned", v.Name, fmt.Sprintf("%s was made of snapshot %s of %s", v.Name, one.Name, one.Spec.Name))
	work.Warnings = append(work.Warnings, v.Warnings...)
	for _, nic := range spec.NICs {
		if len(nic.Forward) > 0 || nic.Type == vm.NICTap {
			work.Warnings = append(work.Warnings, fmt.Sprintf("%s has the same forwarded ports or taps as %s: only one of them can run at a time", v.Name, one.Spec.Name))
			break
		}
	}
	if options.Memory {
		work.Phase = api.SnapshotStarting
		tell(work)
		if err := s.revive(ctx, v.UUID, one); err != nil {
			return work, NotStarted(v.Name, err)
		}
		work.Resumed = true
	} else if options.Start {
		work.Phase = api.SnapshotStarting
		tell(work)
		if _, err := s.Commands.Act(ctx, v.UUID, api.Start, api.Option{Force: options.Force}); err != nil {
			return work, NotStarted(v.Name, err)
		}
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// resumeClone starts a clone, which already has the snapshot's disks, from the snapshot's memory.
func (s *Snapshots) revive(ctx context.Context, uuid string, one kept) error {
	g, err := s.Commands.Own(uuid)
	if err != nil {
		return err
	}
	if one, err = s.fetch(ctx, one); err != nil {
		return err
	}
	plan := records.Restore{Snapshot: one.Key, Name: one.Name, Spec: g.Spec(), Memory: true}
	for _, d := range plan.Spec.Disks {
		file := g.Disk(d)
		plan.Disks = append(plan.Disks, records.MovedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
	}
	g.Op.Lock()
	defer g.Op.Unlock()
	if err := (guest.Restoring{Guest: g}).From(ctx, plan); err != nil {
		return err
	}
	return s.Commands.Run(ctx, g, false)
}

// maxBootFileSize is the maximum size of a kernel or initrd in bytes.
const mostBoot = 2 << 30

// clonePrefix starts the names of the temporary directories that hold boot files while a clone is
// created.
const clonePrefix = "clone-"

// Sweep removes the temporary clone and import directories that a previous agent left in stateDir.
// No clone or import may run concurrently.
func Sweep(stateDir string) error {
	left, err := filepath.Glob(filepath.Join(stateDir, clonePrefix+"*"))
	for _, dir := range left {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	return err
}

// cloneSpec returns the spec of a new guest with the snapshot's hardware, and writes the snapshot's
// boot files to dir.
func cloned(ctx context.Context, one kept, name, dir string) (vm.Spec, error) {
	spec := one.Spec
	spec.Name, spec.UUID, spec.Recovery.Home, spec.CloudInit = name, "", "", one.Spec.CloudInit.ForAnother()
	spec.Disks, spec.NICs = nil, append([]vm.NIC{}, one.Spec.NICs...)
	spec.CDROMs = vm.Empty(spec.CDROMs) // snapshots do not include CD images
	for i := range spec.NICs {
		spec.NICs[i].MAC = ""
	}
	for i, d := range one.Disks {
		own := one.Spec.Disks[i] // keep the device address, or the saved state would not load
		own.Name, own.Size, own.Format, own.Path, own.Image = d.Name, vm.Size(d.Size), vm.FormatRaw, "", ""
		spec.Disks = append(spec.Disks, own)
	}
	for part, path := range map[string]*string{snapshot.Kernel: &spec.Kernel, snapshot.Initrd: &spec.Initrd} {
		if *path == "" {
			continue
		}
		*path = filepath.Join(dir, part)
		file, err := os.Create(*path)
		if err != nil {
			return spec, err
		}
		if err = errors.Join(one.shelf.BootFile(ctx, one.Key, part, snapshot.Bounded(file, mostBoot)), file.Close()); err != nil {
			return spec, err
		}
	}
	return spec, nil
}

// VerifySnapshots implements api.Snapshotter.
func (s *Snapshots) VerifySnapshots(ctx context.Context, vmName, name string, tell func(api.SnapshotWork)) (work api.SnapshotWork, err error) {
	list, err := s.of(ctx, vmName)
	if err != nil {
		return work, err
	}
	if name != "" {
		one, err := s.named(ctx, vmName, name)
		if err != nil {
			return work, err
		}
		list = []kept{one}
	}
	work = api.SnapshotWork{VM: vmName, Snapshot: name, Phase: api.SnapshotVerifying, Damaged: map[string]string{}}
	for _, one := range list {
		work.TotalBytes += one.Bytes
	}
	for _, one := range list {
		work.Snapshot = one.Name
		tell(work)
		read, err := one.shelf.Verify(ctx, one.Key)
		if ctx.Err() != nil {
			return work, ctx.Err()
		}
		if err != nil {
			work.Damaged[one.Name] = strings.ReplaceAll(err.Error(), "\n", "; ")
		}
		work.Checked = append(work.Checked, one.Name)
		work.DoneBytes += read
		work.Progress = float64(work.DoneBytes) / float64(max(work.TotalBytes, 1))
	}
	_, keys, err := damagedRecords(ctx, s)
	if err != nil {
		return work, err
	}
	for _, key := range keys { // it may be one of this guest
		work.Warnings = append(work.Warnings, damagedText(s.Commands.Node, key))
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}
