package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm"
)

// CloneSnapshot creates a new guest from the named snapshot.
func (s *SnapshotManager) CloneSnapshot(ctx context.Context, vmName, snapshotName string, options api.CloneOptions, progress func(api.SnapshotProgress)) (work api.SnapshotProgress, err error) {
	if err := s.CheckNewGuestName(options.Name); err != nil {
		return work, err
	}
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return work, err
	}
	if err := snap.CheckDisksMatchSpec(); err != nil {
		return work, err
	}
	if options.Memory && !snap.Memory {
		return work, api.Errorf(api.Usage, "clone %s: snapshot %s has no memory", vmName, snapshotName).WithHint("Omit --memory to boot the new guest instead.")
	}
	work = api.SnapshotProgress{VM: options.Name, Snapshot: snap.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(s.StateDir, clonePrefix) // if the agent is killed, its next start removes this directory
	if err != nil {
		return work, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloneSpec(ctx, snap, options.Name, dir)
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	if spec, err = s.withCloneAddresses(spec, snap.Spec, options); err != nil {
		return work, err
	}
	for i, nic := range spec.NICs {
		if options.Memory && (nic.Filter != "" || len(nic.IP) > 0) {
			spec.NICs[i].Filter, spec.NICs[i].IP = "", nil
			work.Warnings = append(work.Warnings, fmt.Sprintf("nic %d of %s has no filter: until the guest reboots, it sends with the MAC address of %s", i, options.Name, snap.Spec.Name))
		}
	}
	spec, unfiltered := withCloneFilters(spec, options.IP)
	work.Warnings = append(work.Warnings, unfiltered...)
	v, err := s.creator.CreateGuestFromExactSpec(ctx, spec, options.Force, s.diskWriter(snap, spec, &work, progress))
	if err != nil {
		return work, snapshotError("clone "+vmName, err)
	}
	s.Journal.Record(events.Info, "snapshot-cloned", v.Name, fmt.Sprintf("%s was cloned from snapshot %s of %s", v.Name, snap.Name, snap.Spec.Name))
	work.Warnings = append(work.Warnings, v.Warnings...)
	for _, nic := range spec.NICs {
		if len(nic.Forward) > 0 || nic.Type == vm.NICTap {
			work.Warnings = append(work.Warnings, fmt.Sprintf("%s has the same forwarded ports or taps as %s: only one of them can run at a time", v.Name, snap.Spec.Name))
			break
		}
	}
	if options.Memory {
		work.Phase = api.SnapshotStarting
		progress(work)
		if err := s.resumeClone(ctx, v.UUID, snap); err != nil {
			return work, notStartedError(v.Name, err)
		}
		work.Resumed = true
	} else if options.Start {
		work.Phase = api.SnapshotStarting
		progress(work)
		if _, err := s.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: options.Force}); err != nil {
			return work, notStartedError(v.Name, err)
		}
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// resumeClone starts a clone, which already has the snapshot's disks, from the snapshot's memory.
func (s *SnapshotManager) resumeClone(ctx context.Context, uuid string, snap storedSnapshot) error {
	g, err := s.OwnedGuest(uuid)
	if err != nil {
		return err
	}
	if snap, err = s.fetch(ctx, snap); err != nil {
		return err
	}
	plan := records.PendingRestore{Snapshot: snap.Key, Name: snap.Name, Spec: g.Spec(), Memory: true}
	for _, d := range plan.Spec.Disks {
		file := g.DiskFile(d)
		plan.Disks = append(plan.Disks, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
	}
	g.BeginOperation()
	defer g.EndOperation()
	if err := (guest.SnapshotRestorer{Guest: g}).Restore(ctx, plan); err != nil {
		return err
	}
	return s.power.StartGuest(ctx, g, false)
}

// maxBootFileSize is the maximum size of a kernel or initrd in bytes.
const maxBootFileSize = 2 << 30

// clonePrefix starts the names of the temporary directories that hold boot files while a clone is
// created.
const clonePrefix = "clone-"

// tempDirName matches only the names that os.MkdirTemp makes, because the user may keep disks in the
// state directory too.
var tempDirName = regexp.MustCompile(`^(` + clonePrefix + `|` + spoolPrefix + `)\d+$`)

// RemoveStaleTempDirs removes the temporary clone and import directories that a previous agent left
// in stateDir. No clone or import may run concurrently.
func RemoveStaleTempDirs(stateDir string) error {
	entries, err := os.ReadDir(stateDir)
	for _, entry := range entries {
		if entry.IsDir() && tempDirName.MatchString(entry.Name()) {
			err = errors.Join(err, os.RemoveAll(filepath.Join(stateDir, entry.Name())))
		}
	}
	return err
}

// cloneSpec returns the spec of a new guest with the snapshot's hardware, and writes the snapshot's
// boot files to dir.
func cloneSpec(ctx context.Context, snap storedSnapshot, name, dir string) (vm.Spec, error) {
	spec := snap.Spec
	spec.Name, spec.UUID, spec.Recovery.Home, spec.CloudInit = name, "", "", snap.Spec.CloudInit.ForClonedGuest()
	spec.Disks, spec.NICs = nil, append([]vm.NIC{}, snap.Spec.NICs...)
	spec.Devices, spec.Template, spec.OriginalName = spec.EmptyPorts(), false, ""
	spec.CDROMs = vm.WithoutCDMedia(spec.CDROMs) // snapshots do not include CD images
	for i := range spec.NICs {
		spec.NICs[i].MAC = ""
	}
	for i, d := range snap.Disks {
		diskSpec := snap.Spec.Disks[i] // start from the snapshot's disk spec: QEMU loads the saved device state only if the disk keeps its bus address
		diskSpec.Name, diskSpec.Size, diskSpec.Format, diskSpec.Path, diskSpec.Image = d.Name, vm.Size(d.Size), vm.FormatRaw, "", ""
		diskSpec.Volume = "" // it belongs to the original
		spec.Disks = append(spec.Disks, diskSpec)
	}
	for part, path := range map[string]*string{snapshot.KernelPartName: &spec.Kernel, snapshot.InitrdPartName: &spec.Initrd} {
		if *path == "" {
			continue
		}
		*path = filepath.Join(dir, part)
		file, err := os.Create(*path)
		if err != nil {
			return spec, err
		}
		if err = errors.Join(snap.store.RestoreKernelOrInitrd(ctx, snap.Key, part, snapshot.LimitRestoreTargetSize(file, maxBootFileSize)), file.Close()); err != nil {
			return spec, err
		}
	}
	return spec, nil
}

// VerifySnapshots reads and checks all data of a snapshot, or of all the guest's snapshots if
// snapshotName is empty.
func (s *SnapshotManager) VerifySnapshots(ctx context.Context, vmName, snapshotName string, progress func(api.SnapshotProgress)) (work api.SnapshotProgress, err error) {
	list, err := s.listForGuest(ctx, vmName)
	if err != nil {
		return work, err
	}
	if snapshotName != "" {
		snap, err := s.find(ctx, vmName, snapshotName)
		if err != nil {
			return work, err
		}
		list = []storedSnapshot{snap}
	}
	work = api.SnapshotProgress{VM: vmName, Snapshot: snapshotName, Phase: api.SnapshotVerifying, Damaged: map[string]string{}}
	for _, snap := range list {
		work.TotalBytes += snap.Bytes
	}
	for _, snap := range list {
		work.Snapshot = snap.Name
		progress(work)
		read, err := snap.store.Verify(ctx, snap.Key)
		if ctx.Err() != nil {
			return work, ctx.Err()
		}
		if err != nil {
			work.Damaged[snap.Name] = strings.ReplaceAll(err.Error(), "\n", "; ")
		}
		work.Checked = append(work.Checked, snap.Name)
		work.DoneBytes += read
		work.Progress = float64(work.DoneBytes) / float64(max(work.TotalBytes, 1))
	}
	_, keys, err := damagedRecords(ctx, s)
	if err != nil {
		return work, err
	}
	for _, key := range keys { // any unreadable record may be a snapshot of this guest
		work.Warnings = append(work.Warnings, damagedText(s.Node, key))
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}
