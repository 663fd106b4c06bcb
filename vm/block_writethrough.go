package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// Every write to a disk that drops FUA must be durable when it completes. QEMU's write-cache=off cannot ensure that,
// because the guest may turn the cache on, as Windows does at every boot. The image is therefore opened with O_DSYNC.
// QEMU has no option for that flag and refuses a descriptor that has it, so its own descriptor is replaced.

// writeThroughFDName is the name under which QEMU holds the new descriptor until it has replaced the old one.
const writeThroughFDName = "vmctl-write-through"

// detectsZeroes reports whether QEMU may turn written zeros into holes. O_DSYNC does not make a hole durable.
func detectsZeroes(d specs.Disk) bool { return !d.Preallocate && !d.DropsFUA() }

// ensureWriteThrough makes the images of the disks that drop FUA write-through.
// It neither pauses the guest nor drains a disk. A host that forbids ptrace still runs the guest.
func (m *Machine) ensureWriteThrough(ctx context.Context) {
	if m.platform.ReplaceFD == nil || !slices.ContainsFunc(m.Spec().Disks, specs.Disk.DropsFUA) {
		return
	}

	// A file on a dead NFS server blocks every system call, and must not keep the agent from adopting the guest.
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- m.reopenImages(ctx) }()

	var err error
	select {
	case err = <-result:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		m.log.Error("a power cut of this host can lose FUA writes to the guest's SATA disks; allow the agent ptrace, or use virtio disks", "error", err)
	}
}

func (m *Machine) reopenImages(ctx context.Context) error {
	s := m.Spec()
	graph, err := queryBlockNodes(ctx, m.monitor)
	for i, d := range s.Disks {
		nodes, _ := activeNodes(graph, s.DiskSlotNumber(i))
		file := graph[nodes.File]
		hasDescriptor := file.Driver == "file" || file.Driver == "host_device" // RBD has none, and no cache either
		if d.DropsFUA() && hasDescriptor {
			err = errors.Join(err, m.reopenWriteThrough(ctx, file.path()))
		}
	}
	return err
}

func (m *Machine) reopenWriteThrough(ctx context.Context, path string) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("make %s write-through: %w", path, err)
		}
	}()

	pid := m.guard.QEMUPID()
	image, err := os.Stat(fmt.Sprintf("/proc/%d/root/%s", pid, path)) // as QEMU's sandbox shows it
	if err != nil {
		return err
	}
	descriptors := disk.Descriptors(pid, image)
	if len(descriptors) == 0 {
		return errors.New("QEMU has another file open")
	}

	for _, old := range descriptors {
		if old.IsWritable() && !old.IsWriteThrough() {
			err = errors.Join(err, m.replaceDescriptor(ctx, image, old))
		}
	}
	return err
}

func (m *Machine) replaceDescriptor(ctx context.Context, image os.FileInfo, old disk.Descriptor) (err error) {
	file, err := old.OpenWriteThrough()
	if err != nil {
		return err
	}
	defer file.Close()

	err = m.monitor.ExecuteWithFile(ctx, "getfd", qmpObject{"fdname": writeThroughFDName}, nil, file)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, qmp.CloseFD(ctx, m.monitor, writeThroughFDName)) }()

	pid := m.guard.QEMUPID()
	descriptors := disk.Descriptors(pid, image)
	passed := slices.IndexFunc(descriptors, disk.Descriptor.IsWriteThrough)
	if passed < 0 {
		return errors.New("QEMU has not kept the new descriptor")
	}
	return m.platform.ReplaceFD(pid, old.Number, descriptors[passed].Number)
}
