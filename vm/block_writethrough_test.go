package vm

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// requestWithBothBuses has a SATA disk, and then a virtio disk.
func requestWithBothBuses(t *testing.T) StartRequest {
	return testRequest(t, func(s *specs.Spec) {
		s.Disks[0].Bus = specs.BusSATA
		s.Disks = append(s.Disks, specs.Disk{Name: "data", Size: specs.MiB, Bus: specs.BusVirtio})
	})
}

func imageDescriptor(t *testing.T, m *Machine, path string) disk.Descriptor {
	t.Helper()
	image, err := os.Stat(path)
	must(t, err)

	descriptors := disk.Descriptors(m.guard.QEMUPID(), image)
	if len(descriptors) != 1 {
		t.Fatalf("QEMU has these descriptors for %s: %+v", path, descriptors)
	}
	return descriptors[0]
}

func TestOnlySATADisksAreWriteThrough(t *testing.T) {
	t.Parallel()
	r := requestWithBothBuses(t)
	m := mustStart(t, realPlatform(t), r)
	awaitCount(t, r.Layout, 1)

	for i, d := range r.Spec.Disks {
		makesHoles := turnsZerosIntoHoles(t, m, InitialBlockNodes(i))
		if makesHoles == (d.Bus == specs.BusSATA) {
			t.Errorf("the %s disk turns zeros into holes: %t", d.Bus, makesHoles)
		}

		isWriteThrough := imageDescriptor(t, m, r.Layout.DiskFile(d, false).Path).IsWriteThrough()
		if isWriteThrough != (d.Bus == specs.BusSATA) {
			t.Errorf("the %s disk is write-through: %t", d.Bus, isWriteThrough)
		}
	}
}

func TestAdoptedSATADiskBecomesWriteThrough(t *testing.T) {
	t.Parallel()
	p, r := realPlatform(t), requestWithBothBuses(t)
	earlier := p
	earlier.ReplaceFD = nil
	first, err := Start(t.Context(), earlier, r)
	must(t, err)
	defer func() { must(t, killAndWait(first.guard)) }()
	awaitCount(t, r.Layout, 1)
	path := r.Layout.DiskFile(r.Spec.Disks[0], false).Path
	before := imageDescriptor(t, first, path)
	nodes := InitialBlockNodes(0)
	asReleased := first.blockDevice(0).rawNode(nodes.Format, nodes.File)
	asReleased["detect-zeroes"] = "unmap"
	must(t, first.blockDevice(0).reopen(t.Context(), asReleased))
	must(t, first.Close())

	m := NewMachine(p, r.Spec, r.Layout, first.guard)
	must(t, m.ReconnectToRunningQEMU(t.Context()))
	defer m.Close()
	m.ReopenSATAImages(t.Context())
	if !imageDescriptor(t, m, path).IsWriteThrough() || !turnsZerosIntoHoles(t, m, nodes) {
		t.Error("the first step must replace the descriptor, and reopen no node")
	}
	must(t, m.RetryWriteThrough(t.Context()))
	awaitCount(t, r.Layout, lastCount(t, r.Layout)+2)

	after := imageDescriptor(t, m, path)
	if before.IsWriteThrough() || !after.IsWriteThrough() {
		t.Errorf("the flags %#o have become %#o", before.Flags, after.Flags)
	}
	if len(after.Locks) == 0 || !slices.Equal(before.Locks, after.Locks) {
		t.Errorf("the locks %v have become %v", before.Locks, after.Locks)
	}
	if turnsZerosIntoHoles(t, m, nodes) {
		t.Error("the disk turns zeros into holes")
	}
	resize := exec.CommandContext(t.Context(), r.Host.QEMUImg, "resize", "-f", "raw", path, "2M")
	if resize.Run() == nil {
		t.Error("qemu-img can change the image")
	}
}

func TestForbiddenPtraceOnRHELIsReportedUntilItIsAllowed(t *testing.T) {
	t.Parallel()
	p, r := rhelPlatform(t), requestWithBothBuses(t)
	var isAllowed atomic.Bool
	replace := p.ReplaceFD
	p.ReplaceFD = func(pid, fd, replacement int) error {
		if !isAllowed.Load() {
			return syscall.EPERM
		}
		return replace(pid, fd, replacement)
	}
	m := mustStart(t, p, r)

	err := m.RetryWriteThrough(t.Context())
	if !errors.Is(err, syscall.EPERM) {
		t.Errorf("got %v without ptrace", err)
	}

	isAllowed.Store(true)
	must(t, m.RetryWriteThrough(t.Context()))
	if !imageDescriptor(t, m, r.Layout.DiskFile(r.Spec.Disks[0], false).Path).IsWriteThrough() {
		t.Error("the disk is not write-through")
	}
}

func TestResumedSATADiskIsWriteThrough(t *testing.T) {
	t.Parallel()
	p, r := realPlatform(t), requestWithBothBuses(t)
	m := mustStart(t, p, r)
	awaitCount(t, r.Layout, 1)
	must(t, m.StopCPUs(t.Context()))
	state, err := m.SaveDevices(t.Context())
	must(t, err)

	from := r.Layout
	r.Layout, r.Options = testLayout(t, r.Spec.UUID), StartOptions{Incoming: true}
	mustRun(t, "cp", "--sparse=always", from.RAMPath(), r.Layout.RAMPath())
	for _, d := range r.Spec.Disks {
		mustRun(t, "cp", from.DiskFile(d, false).Path, r.Layout.DiskFile(d, false).Path)
	}
	must(t, m.Kill(t.Context()))
	m = mustStart(t, p, r)
	must(t, m.LoadDeviceState(t.Context(), state, r.Layout.RAMPath()))
	must(t, m.ResumeCPUs(t.Context()))

	got := imageDescriptor(t, m, r.Layout.DiskFile(r.Spec.Disks[0], false).Path)
	if !got.IsWriteThrough() || len(got.Locks) == 0 {
		t.Errorf("the image has the flags %#o and the locks %v", got.Flags, got.Locks)
	}
}

func TestRelocatedSATADiskIsWriteThrough(t *testing.T) {
	t.Parallel()
	r := requestWithBothBuses(t)
	m := mustStart(t, realPlatform(t), r)
	to := DiskFile{Path: filepath.Join(shortDir(t), "moved"), Format: specs.FormatRaw}
	must(t, os.WriteFile(to.Path, make([]byte, specs.MiB), 0o600))

	must(t, m.StartRelocation(t.Context(), 0, to, func(int64, int64) {}))
	must(t, m.StopCPUs(t.Context()))
	must(t, m.FinishRelocationCopy(t.Context(), 0))
	current, err := m.CommitOrAbortRelocation(t.Context(), 0, to.Path)
	must(t, err)
	must(t, m.GrowDisk(t.Context(), 0, to, 2<<20)) // QEMU reconsiders its descriptor whenever it changes permissions

	if current != to || !imageDescriptor(t, m, to.Path).IsWriteThrough() {
		t.Errorf("the disk is %v, and %s has the flags %#o", current, to.Path, imageDescriptor(t, m, to.Path).Flags)
	}
	if turnsZerosIntoHoles(t, m, alternateNodes(0)) {
		t.Error("the disk turns zeros into holes")
	}
}

func TestCancelledRelocationLeavesTheDiskWriteThrough(t *testing.T) {
	t.Parallel()
	m := mustStart(t, realPlatform(t), requestWithBothBuses(t))
	to := DiskFile{Path: filepath.Join(shortDir(t), "moved"), Format: specs.FormatRaw}
	must(t, os.WriteFile(to.Path, make([]byte, specs.MiB), 0o600))
	must(t, m.StartRelocation(t.Context(), 0, to, func(int64, int64) {}))
	must(t, m.StopCPUs(t.Context()))
	must(t, m.FinishRelocationCopy(t.Context(), 0))

	// The caller gives up just as QEMU has switched.
	_, _, err := m.blockDevice(0).CommitOrAbortRelocation(t.Context(), to.Path)
	must(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, _ = m.CommitOrAbortRelocation(ctx, 0, to.Path)

	if got := imageDescriptor(t, m, to.Path); !got.IsWriteThrough() {
		t.Errorf("the new image has the flags %#o", got.Flags)
	}
}

// The test sees the sync by its failure: the image loses its name during the swap.
func TestImageIsSyncedAfterTheSwap(t *testing.T) {
	t.Parallel()
	p, r := rhelPlatform(t), requestWithBothBuses(t)
	path, replace := r.Layout.DiskFile(r.Spec.Disks[0], false).Path, p.ReplaceFD
	p.ReplaceFD = nil
	m := mustStart(t, p, r)

	m.platform.ReplaceFD = func(pid, fd, replacement int) error {
		return errors.Join(replace(pid, fd, replacement), os.Rename(path, path+".away"))
	}
	if err := m.makeWriteThrough(t.Context()); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v, want the failure of the sync", err)
	}

	must(t, os.Rename(path+".away", path))
	must(t, m.RetryWriteThrough(t.Context()))
}

// turnsZerosIntoHoles matters because a hole is not durable until the next flush, whatever the descriptor's flags.
func turnsZerosIntoHoles(t *testing.T, m *Machine, names BlockNodeNames) bool {
	t.Helper()
	type node struct {
		Name         string `json:"node-name"`
		DetectZeroes string `json:"detect_zeroes"`
	}
	var nodes []node
	must(t, m.monitor.Execute(t.Context(), "query-named-block-nodes", qmpObject{"flat": true}, &nodes))
	return !slices.Contains(nodes, node{names.Format, "off"})
}
