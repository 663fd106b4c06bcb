package uffd

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// SupportedMode returns the best dirty page tracking mode that passes its self-test on this kernel.
// The kernel version is no guide, because distributions backport these features and containers
// filter them.
var SupportedMode = sync.OnceValues(func() (WriteFaultMode, error) {
	if err := checkPidfdGetfd(); err != nil {
		return "", err
	}
	asyncErr := SelfTest(Async)
	if asyncErr == nil {
		return Async, nil
	}
	if err := SelfTest(Sync); err != nil {
		return "", fmt.Errorf("%w; %w", asyncErr, err)
	}
	return Sync, nil
})

// checkPidfdGetfd tries the system call that fetches the userfaultfd from QEMU. The seccomp filters
// of containers often block that call alone.
func checkPidfdGetfd() error {
	self, err := unix.PidfdOpen(os.Getpid(), 0)
	if err != nil {
		return os.NewSyscallError("pidfd_open", err)
	}
	defer unix.Close(self)
	fd, err := unix.PidfdGetfd(self, self, 0)
	if err != nil {
		return os.NewSyscallError("pidfd_getfd", err)
	}
	return unix.Close(fd)
}

// Open creates a userfaultfd for the calling process.
func Open(mode WriteFaultMode) (*os.File, error) {
	fd, err := create(mode)
	if err != nil {
		return nil, err
	}
	file := os.NewFile(uintptr(fd), "userfaultfd")
	if err := enable(fd, mode); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// create creates a userfaultfd in this process, with the same system calls that the guard injects
// into QEMU.
func create(mode WriteFaultMode) (int, error) {
	number, first, second := uintptr(unix.SYS_USERFAULTFD), uintptr(unix.O_CLOEXEC|userModeOnly), uintptr(0)
	if mode == Sync {
		device, err := os.OpenFile(Device, os.O_RDWR, 0)
		if err != nil {
			return -1, err
		}
		defer device.Close()
		number, first, second = unix.SYS_IOCTL, device.Fd(), ioctlNew
	}
	fd, _, errno := unix.Syscall(number, first, second, unix.O_CLOEXEC)
	if errno != 0 {
		return -1, os.NewSyscallError("userfaultfd", errno)
	}
	return int(fd), nil
}

// SelfTest tracks a region of this process's memory and checks that every kind of write is
// reported.
func SelfTest(mode WriteFaultMode) error {
	if err := selfTest(mode); err != nil {
		return fmt.Errorf("the self-test of %s failed: %w", mode, err)
	}
	return nil
}

const probeSize = 3 * chunkSize

// probe holds the memory that a self-test writes to, and the first error.
type probe struct {
	file    *os.File
	ram     []byte
	tracker *DirtyPageTracker
	err     error
}

func selfTest(mode WriteFaultMode) (err error) {
	fd, err := unix.MemfdCreate("uffd-self-test", unix.MFD_CLOEXEC)
	if err != nil {
		return os.NewSyscallError("memfd_create", err)
	}
	p := &probe{file: os.NewFile(uintptr(fd), "memfd")}
	defer p.file.Close()
	if err := p.file.Truncate(probeSize); err != nil {
		return err
	}
	ram, unmap, err := mapAligned(p.file, probeSize)
	if err != nil {
		return err
	}
	defer unmap()
	descriptor, err := Open(mode)
	if err != nil {
		return err
	}
	p.ram = ram
	// Make the second 2 MiB of the region a huge page, if one is available.
	p.ram[chunkSize] = 1
	huge := unix.Madvise(p.ram[chunkSize:], unix.MADV_COLLAPSE) == nil
	target := DirtyTrackingTarget{PID: os.Getpid(), RAMPath: fmt.Sprintf("/proc/self/fd/%d", fd), Mode: mode, UserfaultFD: descriptor}
	if p.tracker, err = TrackDirtyPages(target); err != nil {
		return err
	}
	p.tracker.huge = huge && mode == Async
	p.run()
	return errors.Join(p.err, p.tracker.Close())
}

func (p *probe) run() {
	const inHugePage = chunkPages + 7
	p.expect("memory with data", chunkPages)
	p.expect("no write")
	p.ram[inHugePage*pageSize]++
	p.evict(inHugePage)
	p.expect("a write to a huge page that was then evicted", inHugePage)

	p.ram[3*pageSize]++
	p.expect("the first write to untouched memory", 3)
	p.ram[3*pageSize]++
	p.ram[9*pageSize]++
	p.expect("writes to a used and an unused page", 3, 9)
	if _, err := p.file.ReadAt(p.ram[20*pageSize:21*pageSize], 3*pageSize); err != nil && p.err == nil {
		p.err = fmt.Errorf("the kernel cannot write to protected memory: %w", err)
	}
	p.expect("a write by the kernel", 20)
	p.ram[9*pageSize]++
	p.evict(9)
	p.expect("a write to a page that was then evicted", 9)
	p.evict(3)
	p.ram[3*pageSize]++
	p.expect("a write to an evicted page", 3)
	_ = sparse.PunchHole(int(p.file.Fd()), 20*pageSize, pageSize)
	p.ram[20*pageSize]++
	p.expect("a write to a page that the balloon had taken", 20)
	_, _ = p.file.WriteAt([]byte{1}, 2*chunkSize)
	p.expect("data that is not mapped, as after a failover", 2*chunkPages)
	p.ram[2*chunkSize]++
	p.expect("a write to that data", 2*chunkPages)
	p.expect("no further write")
}

// evict drops a page table entry, as swapping does.
func (p *probe) evict(page int) {
	_ = unix.Madvise(p.ram[page*pageSize:][:pageSize], unix.MADV_DONTNEED)
}

// expect checks that both Peek and Collect report the pages in want. If want is empty, they must
// report nothing.
func (p *probe) expect(what string, want ...uint64) {
	peek := func(add func(first, count uint64)) error { return p.tracker.Peek(0, probeSize/pageSize, add) }
	for _, find := range []func(func(first, count uint64)) error{peek, p.tracker.Collect} {
		if p.err != nil {
			return
		}
		missing, reported := slices.Clone(want), uint64(0)
		p.err = find(func(first, count uint64) {
			missing = slices.DeleteFunc(missing, func(page uint64) bool { return first <= page && page < first+count })
			reported += count
		})
		if p.err == nil && (len(missing) > 0 || len(want) == 0 && reported > 0) {
			p.err = fmt.Errorf("after %s the kernel reports %d dirty pages and misses %v", what, reported, missing)
		}
	}
}

// mapAligned maps a file as QEMU does: shared, writable and aligned for huge pages.
func mapAligned(file *os.File, size int) (ram []byte, unmap func(), err error) {
	reserved, err := unix.Mmap(-1, 0, size+chunkSize, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, nil, os.NewSyscallError("mmap", err)
	}
	unmap = func() { _ = unix.Munmap(reserved) }
	ram = reserved[-uintptr(unsafe.Pointer(&reserved[0]))%chunkSize:][:size:size]
	const protection, flags = unix.PROT_READ | unix.PROT_WRITE, unix.MAP_SHARED | unix.MAP_FIXED
	if _, err := unix.MmapPtr(int(file.Fd()), 0, unsafe.Pointer(&ram[0]), uintptr(size), protection, flags); err != nil {
		unmap()
		return nil, nil, os.NewSyscallError("mmap", err)
	}
	return ram, unmap, nil
}
