package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"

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

// writeThroughState is the outcome of the last attempt to replace QEMU's descriptors.
type writeThroughState struct {
	token     chan struct{} // held while descriptors are replaced or closed, because QEMU reuses their numbers
	hasFailed atomic.Bool
}

func (w *writeThroughState) withLock(ctx context.Context, run func() error) error {
	select {
	case <-w.token:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	defer func() { w.token <- struct{}{} }()

	return run()
}

// RetryWriteThrough returns nil if the images of the disks that drop FUA are write-through. If the last attempt to make
// them so has failed, it tries again.
func (m *Machine) RetryWriteThrough(ctx context.Context) error {
	if !m.writeThrough.hasFailed.Load() {
		return nil
	}
	return m.makeWriteThrough(ctx)
}

// ensureWriteThrough leaves a failure to RetryWriteThrough, because it must not stop a failover or the adoption of a guest.
func (m *Machine) ensureWriteThrough(ctx context.Context) {
	err := m.makeWriteThrough(ctx)
	if err != nil {
		m.log.Warn("cannot make the SATA disks write-through; will retry", "error", err)
	}
}

// makeWriteThrough makes the images of the disks that drop FUA write-through. It neither pauses the guest nor drains a disk.
func (m *Machine) makeWriteThrough(ctx context.Context) error {
	if m.platform.ReplaceFD == nil || !m.Spec().DropsFUA() {
		return nil
	}

	// A file on a dead NFS server blocks every system call, and must not keep the agent from adopting the guest.
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	result := make(chan error, 1)
	go func() {
		result <- m.writeThrough.withLock(ctx, func() error {
			err := m.reopenImages(ctx)
			m.writeThrough.hasFailed.Store(err != nil)
			return err
		})
	}()

	var err error
	select {
	case err = <-result:
	case <-ctx.Done():
		err = fmt.Errorf("make the images write-through: %w", ctx.Err())
	}
	if err != nil {
		m.writeThrough.hasFailed.Store(true)
	}
	return err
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
	if err != nil {
		return err
	}

	// Writes through the old descriptor may still be cached, even if an earlier attempt has replaced it.
	return disk.Sync(path)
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
