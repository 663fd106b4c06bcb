package snapshots

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/migration"
	"vmctl/node/service/topology"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/localtime"
	"vmctl/vm/specs"
)

// Cloner creates guests from snapshots: clones, and removed guests that come back.
type Cloner struct {
	service.Base
	snapshots *Service
	capacity  *capacity.Service
	topology  *topology.Service
	creator   *guests.Creator
	power     *guests.Power
	remover   *guests.Remover
	migrator  *migration.Migrator
	qemuImg   disk.QEMUImg
}

// NewCloner returns a Cloner.
func NewCloner(snapshots *Service, capacity *capacity.Service, topology *topology.Service, creator *guests.Creator, power *guests.Power,
	remover *guests.Remover, migrator *migration.Migrator, qemuImg disk.QEMUImg,
) *Cloner {
	return &Cloner{
		Base: snapshots.Base, snapshots: snapshots, capacity: capacity, topology: topology, creator: creator, power: power,
		remover: remover, migrator: migrator, qemuImg: qemuImg,
	}
}

// CheckNewGuestName fails if name is invalid or in use by a guest. Call it before copying data for
// a new guest.
func (c *Cloner) CheckNewGuestName(name string) error {
	if err := specs.CheckGuestName(name); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if other, err := c.Guests.Lookup(name); err == nil {
		return api.Errorf(api.Conflict, "there is a guest named %s already, with UUID %s", name, other.ID).WithHint("Choose another name for the new guest.")
	}
	return nil
}

// CheckHostLabels fails if a new guest with a snapshot's spec belongs on another node. Call it before copying data for that guest.
func (c *Cloner) CheckHostLabels(name string, spec specs.Spec, force bool) error {
	if len(spec.Recovery.HostLabels) == 0 {
		return nil
	}
	spec.Name = name
	return c.topology.CheckNewOwner(topology.NewGuest{Spec: spec, IsCopy: true, Force: force})
}

// NotStartedError wraps the start error of a guest that was just created or restored. The message
// says that the guest exists, so that the user does not create a second copy.
func NotStartedError(name string, err error) error {
	apiErr := *api.AsError(err)
	apiErr.Message = fmt.Sprintf("%s and its disks are in place, but it did not start: %s", name, apiErr.Message)
	apiErr.Hint = strings.TrimSpace(fmt.Sprintf("%s When that is fixed, start it: `vmctl vm start %s`.", apiErr.Hint, name))
	return &apiErr
}

// RecreateDeletedGuest restores a deleted guest from a local snapshot under name, with its UUID and MAC
// addresses. The guest resumes from the snapshot's memory, or stays stopped if there is none. The
// old UUID cannot be reused until the other nodes and the third vote have acknowledged the deletion. If they
// have not, the guest gets a new UUID and boots instead of resuming.
func (c *Cloner) RecreateDeletedGuest(ctx context.Context, snapshotID, name string, options api.RestoreOptions,
	progress func(api.SnapshotProgress),
) (work api.SnapshotProgress, err error) {
	snap, err := c.snapshots.findLocalByID(ctx, snapshotID)
	if err != nil {
		return work, err
	}
	original := snap.Record
	original.Spec.Name = name // the guest may have been renamed since
	snap.Snapshot = Resized(snap.Snapshot, options.GuestSize)
	uuidFree, err := c.topology.AwaitUUIDFree(ctx, snap.VM)
	if err != nil {
		return work, err
	}

	err = c.Guests.DoCreation(ctx, operation.Create, name, func(ctx context.Context, op *guest.Creation) error {
		work, err = c.recreate(ctx, op, snap, original, uuidFree, options, progress)
		return err
	})
	return work, err
}

// recreate creates the guest of a snapshot, and resumes it if it can. original is the snapshot's record before any resizing.
func (c *Cloner) recreate(ctx context.Context, op *guest.Creation, snap storedSnapshot, original snapshot.Record, uuidFree bool,
	options api.RestoreOptions, progress func(api.SnapshotProgress),
) (work api.SnapshotProgress, err error) {
	name := original.Spec.Name
	id, err := c.chooseUUID(op, snap.Record, uuidFree)
	if err != nil {
		return work, err
	}
	if op.Params.Force = options.Force; snap.Memory && !options.NoMemory {
		if op.Params.Starts = true; uuidFree {
			op.Params.Resume = SavedMemoryOf(snap.Snapshot, "")
		}
	}
	v, err := c.createGuest(ctx, snap, name, options.Force, func(spec *specs.Spec) {
		spec.Devices, spec.Template = snap.Spec.Devices, snap.Spec.Template
		spec.Locked = snap.Spec.Locked
		spec.NICs = snap.Spec.NICs
		spec.CloudInit = snap.Spec.CloudInit
		spec.UUID = id
		if op.Params.Resume != nil {
			spec.Attachments = snap.Spec.Attachments
		}
	}, &work, progress)
	if err != nil {
		return work, snapshotError("restore "+name, err)
	}
	text := fmt.Sprintf("%s was recreated with its state as of %s", v.Name, localtime.Format(snap.Time))
	c.Journal.Record(events.Info, "guest-revived", v.Name, text)
	work.Warnings = append(work.Warnings, v.Warnings...)
	work.Warnings = append(work.Warnings, userFileWarnings(snap.Spec)...)
	work.Warnings = append(work.Warnings, c.ReportLeftOut(v.UUID, original, "the original")...)
	if !uuidFree {
		work.Warnings = append(work.Warnings, fmt.Sprintf("another node or the witness has not yet acknowledged the removal of %s, "+
			"so it has a new UUID and its memory is not used", name))
	}
	if snap.Memory && !options.NoMemory {
		work.Phase = api.SnapshotStarting
		progress(work)
		if !uuidFree {
			_, err = c.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: options.Force})
		} else {
			if work.Resumed, err = c.ResumeFromMemory(ctx, v.UUID, *op.Params.Resume); err == nil && !work.Resumed {
				warning := fmt.Sprintf("%s has booted, because its saved memory cannot be used here: `vmctl events` shows why", name)
				work.Warnings = append(work.Warnings, warning)
			}
		}
	}
	if err != nil {
		return work, NotStartedError(v.Name, err)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// CreateFromLocal creates a stopped guest with a new identity from a snapshot on this node. adjust makes the final
// changes to its spec.
func (c *Cloner) CreateFromLocal(ctx context.Context, snapshotID, guestName string, skipAdmission bool, adjust func(*specs.Spec),
	progress func(api.SnapshotProgress),
) (guestID string, err error) {
	snap, err := c.snapshots.findLocalByID(ctx, snapshotID)
	if err != nil {
		return "", err
	}
	v, err := c.createGuest(ctx, snap, guestName, skipAdmission, adjust, new(api.SnapshotProgress), progress)
	return v.UUID, err
}

// createGuest creates a guest with the snapshot's disks. adjust makes the final changes to its
// spec.
func (c *Cloner) createGuest(ctx context.Context, snap storedSnapshot, name string, force bool, adjust func(*specs.Spec),
	work *api.SnapshotProgress, progress func(api.SnapshotProgress),
) (v api.VM, err error) {
	*work = api.SnapshotProgress{VM: name, Snapshot: snap.Name, Phase: api.SnapshotRestoring}
	dir, err := os.MkdirTemp(c.StateDir, clonePrefix)
	if err != nil {
		return v, err
	}
	defer os.RemoveAll(dir)
	spec, err := cloneSpec(ctx, snap, name, dir)
	if err != nil {
		return v, err
	}
	spec.Accel = specs.AccelAuto
	adjust(&spec)
	v, err = c.creator.CreateGuestFromExactSpec(ctx, spec, force, c.diskWriter(snap, spec, work, progress))
	if err == nil {
		c.adoptDiskIDs(v.UUID, snap.Record)
	}
	return v, err
}

// adoptDiskIDs lets a later restore recognize the disks that a new guest has got from a snapshot.
func (c *Cloner) adoptDiskIDs(guestID string, snap snapshot.Record) {
	g := c.Guests.Get(guestID)
	if g == nil || len(snap.DiskIDs) == 0 {
		return
	}

	err := g.UpdateOwnedRecord(func(r *records.Guest) { r.DiskIDs = snap.DiskIDs })
	if err != nil {
		g.Log.Warn("cannot store the IDs of the guest's disks", "error", err)
	}
}

// diskWriter returns a function that writes the snapshot's disks to a new guest. The function fails
// if free space falls below the reserve for the other guests.
func (c *Cloner) diskWriter(snap storedSnapshot, spec specs.Spec, work *api.SnapshotProgress,
	progress func(api.SnapshotProgress),
) func(context.Context, vm.Layout) error {
	return func(ctx context.Context, l vm.Layout) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		defer watchSpace(ctx, c.StateDir, cancel)()
		var files []records.RelocatedDisk
		for _, d := range spec.Disks {
			files = append(files, records.RelocatedDisk{Name: d.Name, Path: l.DiskFile(d, false).Path, Format: specs.FormatRaw})
		}
		if err := fillDisks(ctx, snap, files, work, progress); err != nil {
			return causeOr(ctx, err)
		}
		return nil
	}
}

// minTargetRate is the slowest assumed rate, in bytes per second, at which guest memory is read
// from a backup target. It determines the start timeout.
const minTargetRate = 4 << 20

// SavedMemoryOf names a snapshot's memory. target is the backup target that holds the snapshot, or empty for a local one.
func SavedMemoryOf(snap snapshot.Snapshot, target string) *operation.SavedMemory {
	return &operation.SavedMemory{Key: snap.Key, Target: target, Name: snap.Name, Ancestors: snap.SelfAndAncestorIDs()}
}

// ResumeFromMemory starts a guest, just created with a snapshot's disks, from that snapshot's memory. resumed is false if
// the memory was unusable and the guest booted.
func (c *Cloner) ResumeFromMemory(ctx context.Context, uuid string, from operation.SavedMemory) (resumed bool, err error) {
	g, err := c.OwnedGuest(uuid)
	if err != nil {
		return false, err
	}
	return c.resume(ctx, g, from)
}

func (c *Cloner) resume(ctx context.Context, g *guest.Guest, from operation.SavedMemory) (resumed bool, err error) {
	command := guest.Command{Kind: operation.Start, Attempt: "start"}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		resumed, err = c.startFromMemory(ctx, g, op, from)
		return err
	})
	return resumed, err
}

func (c *Cloner) startFromMemory(ctx context.Context, g *guest.Guest, op *guest.Operation, from operation.SavedMemory) (resumed bool, err error) {
	plan := records.PendingRestore{Snapshot: from.Key, Target: from.Target, Name: from.Name, From: from.Ancestors, Spec: g.Spec(), Memory: true}
	plan.DiskIDs = g.State().Record().DiskIDs
	for _, d := range plan.Spec.Disks {
		file := g.DiskFile(d)
		plan.Disks = append(plan.Disks, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: file.Format})
	}
	err = op.Step(ctx, func() error {
		if now := g.State(); now.ShouldRun() || now.LocalState().Epoch != 0 { // the memory would not fit what the guest has written
			return api.Errorf(api.Conflict, "resume %s: it has been started meanwhile", g.Name())
		}
		return g.Restorer.Restore(ctx, plan)
	})
	if err != nil {
		return false, err
	}
	timeout := guest.StartTimeout
	if from.Target != "" {
		timeout += time.Duration(plan.Spec.Memory/minTargetRate) * time.Second
	}
	if err := c.power.StartGuestWithin(ctx, g, false, timeout); err != nil {
		return false, err
	}
	m := g.State().Machine()
	return m != nil && m.RestoredFromSnapshot, nil
}

// CreateForInstantRestore creates a guest from a snapshot in any store without copying its disks.
// The disks are qcow2 overlays that read unwritten blocks from the NBD socket vm.Layout.InstantRestoreNBDSocket.
// The caller must serve each disk's exports there. The guest is unprotected until all blocks
// have been streamed. With sameIdentity, the guest keeps the snapshot's UUID and MAC addresses, as
// in RecreateDeletedGuest. If overlays would lose the guest's commits on this host, the disks are copied after all.
func (c *Cloner) CreateForInstantRestore(ctx context.Context, op *guest.Creation, snap snapshot.Snapshot, store *snapshot.Store,
	sameIdentity, skipAdmission bool,
) (v api.VM, err error) {
	if err := snap.CheckDisksMatchSpec(); err != nil {
		return v, err
	}
	uuidFree := false
	if sameIdentity {
		if uuidFree, err = c.topology.AwaitUUIDFree(ctx, snap.VM); err != nil {
			return v, err
		}
	}
	dir, err := os.MkdirTemp(c.StateDir, clonePrefix)
	if err != nil {
		return v, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if !sameIdentity {
		snap.Spec, _ = c.withPresentWalls(snap, false)
	}
	spec, err := cloneSpec(ctx, storedSnapshot{Snapshot: snap, store: store}, op.Params.Name, dir)
	if err != nil {
		return v, err
	}
	spec = unprotected(spec)
	var warnings []string
	if sameIdentity {
		spec.NICs, spec.CloudInit, spec.Devices = snap.Spec.NICs, snap.Spec.CloudInit, snap.Spec.Devices
		spec.Template = snap.Spec.Template
		spec.Locked = snap.Spec.Locked
	} else {
		spec, warnings, err = withCloneNetwork(spec, snap.Spec, api.CloneOptions{Name: op.Params.Name})
		if err != nil {
			return v, err
		}
	}
	if sameIdentity {
		spec.UUID, err = c.chooseUUID(op, snap.Record, uuidFree)
		if err != nil {
			return v, err
		}
	}
	if !uuidFree {
		op.Params.Resume = nil // the memory belongs to the other UUID
	}
	if op.Params.Resume != nil {
		spec.Attachments = snap.Spec.Attachments
	}

	if spec.DropsFUA() && c.capacity.LacksFlushFilter() {
		op.InstantRestore.Disks = nil // nothing is left to stream
		write := c.diskWriter(storedSnapshot{Snapshot: snap, store: store}, spec, new(api.SnapshotProgress), func(api.SnapshotProgress) {})
		v, err = c.creator.CreateGuestFromExactSpec(ctx, spec, skipAdmission, write)
		v.Warnings = append(v.Warnings, "the disks were copied before the start, because this host's QEMU can lose commits to a SATA disk that is being streamed")
	} else {
		v, err = c.createWithOverlays(ctx, storedSnapshot{Snapshot: snap, store: store}, spec, skipAdmission)
	}
	if err == nil {
		c.adoptDiskIDs(v.UUID, snap.Record)
	}

	v.Warnings = append(v.Warnings, warnings...)
	if sameIdentity {
		v.Warnings = append(v.Warnings, userFileWarnings(snap.Spec)...)
	}
	return v, err
}

// createWithOverlays creates a guest whose disks are empty qcow2 overlays of its instant restore's exports. The UEFI flash is
// copied instead: firmware never flushes, so QEMU would keep the overlay's metadata in memory, and a power cut would lose variables.
func (c *Cloner) createWithOverlays(ctx context.Context, snap storedSnapshot, spec specs.Spec, skipAdmission bool) (api.VM, error) {
	var preallocated []string
	for i, d := range spec.Disks {
		if d.Bus == specs.BusFirmware {
			continue
		}
		if d.Preallocate {
			preallocated = append(preallocated, d.Name)
		}
		spec.Disks[i].Format, spec.Disks[i].Preallocate = specs.FormatQcow2, false
	}
	v, err := c.creator.CreateGuestFromExactSpec(ctx, spec, skipAdmission, func(ctx context.Context, l vm.Layout) error {
		for i, d := range spec.Disks {
			path := l.DiskFile(d, false).Path
			var err error
			if d.Bus == specs.BusFirmware {
				err = fillDisk(ctx, snap, snap.Disks[i], path, func(int) {})
			} else {
				err = c.qemuImg.SetNBDBacking(ctx, path, l.InstantRestoreNBDSocket(), d.Name)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	for _, name := range preallocated {
		v.Warnings = append(v.Warnings, fmt.Sprintf("disk %s is no longer preallocated", name))
	}
	return v, err
}

// maxBootFileSize is the maximum size of a kernel or initrd in bytes.
const maxBootFileSize = 2 << 30

// cloneSpec returns the spec of a new guest with the snapshot's hardware, and writes the snapshot's
// boot files to dir, which is in the state directory.
func cloneSpec(ctx context.Context, snap storedSnapshot, name, dir string) (specs.Spec, error) {
	spec := cloneHardware(snap.Snapshot, name)
	for part, path := range map[string]*string{snapshot.KernelPartName: &spec.Kernel, snapshot.InitrdPartName: &spec.Initrd} {
		if *path == "" {
			continue
		}
		*path = filepath.Join(dir, part)
		file, err := os.Create(*path)
		if err != nil {
			return spec, err
		}
		err = snap.store.RestoreKernelOrInitrd(ctx, snap.Key, part, snapshot.LimitRestoreTargetSize(file, maxBootFileSize))
		if errors.Is(err, repository.ErrDamaged) {
			err = replaceBootFile(file, snap.Snapshot, part, filepath.Dir(dir), err)
		}
		if err = errors.Join(err, file.Close()); err != nil {
			return spec, err
		}
	}
	return spec, nil
}

// cloneHardware returns a snapshot's spec without what belongs to the original, or to its host.
func cloneHardware(snap snapshot.Snapshot, name string) specs.Spec {
	spec := snap.Spec
	spec.Name, spec.UUID, spec.Recovery.Home, spec.CloudInit = name, "", "", snap.Spec.CloudInit.ForClonedGuest()
	spec.Attachments = nil // only a guest that resumes needs them, and one that boots could mount them instead of its own disks
	spec.Disks, spec.NICs = nil, append([]specs.NIC{}, snap.Spec.NICs...)
	spec.Devices, spec.Template, spec.OriginalName = spec.EmptyPorts(), false, ""
	spec.Locked = false
	spec.Recovery.ApartFrom = slices.DeleteFunc(slices.Clone(spec.Recovery.ApartFrom), func(other string) bool { return other == name })
	spec.CDROMs = specs.WithoutCDMedia(spec.CDROMs) // snapshots do not include CD images
	for i := range spec.NICs {
		spec.NICs[i].MAC = ""
	}
	placed := snap.PlacedSpec()
	for i, d := range snap.Disks {
		diskSpec := placed.Disks[i] // start from the snapshot's disk spec: QEMU loads the saved device state only if the disk keeps its bus address
		diskSpec.Name, diskSpec.Size, diskSpec.Format, diskSpec.Path, diskSpec.Image = d.Name, specs.Size(d.Size), specs.FormatRaw, "", ""
		diskSpec.Volume = "" // it belongs to the original
		spec.Disks = append(spec.Disks, diskSpec)
	}
	return spec
}

// unprotected returns the spec that a guest has while its disks are streamed.
func unprotected(spec specs.Spec) specs.Spec {
	spec.Accel, spec.Protection = specs.AccelAuto, specs.Protection{Level: specs.ProtectNone}
	spec.Recovery.Failback = specs.FailbackNever               // a failback needs a replica
	if spec.Restart.OnCrash == specs.OnCrashResumeCheckpoint { // resuming after a crash needs checkpoints, which start only once the disks are complete
		if spec.Restart.OnCrash = ""; spec.Restart.SilenceSeconds != 0 { // a hang timeout needs an action
			spec.Restart.OnCrash = specs.OnCrashReboot
		}
	}
	return spec
}

// InstantRestoreSpec returns the spec that an instant restore would create, for checks. The snapshot's disks must match its spec.
func InstantRestoreSpec(snap snapshot.Snapshot) specs.Spec {
	spec := unprotected(cloneHardware(snap, snap.Spec.Name))
	spec.NICs, spec.CloudInit = snap.Spec.NICs, snap.Spec.CloudInit
	return spec
}

// clonePrefix starts the names of the temporary directories that hold boot files while a clone is
// created.
const clonePrefix = "clone-"

// ImportDirPrefix starts the names of the temporary directories into which an import unpacks disks.
const ImportDirPrefix = "clone-import-"

// tempDirName matches only the names that os.MkdirTemp makes, because the user may keep disks in the
// state directory too.
var tempDirName = regexp.MustCompile(`^(` + clonePrefix + `|` + ImportDirPrefix + `)\d+$`)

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
