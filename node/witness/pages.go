package witness

import (
	"bufio"
	"fmt"
	"os"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

// mapping is a range of the process's address space.
type mapping struct{ start, end uintptr }

// readOnlyFileMappings returns the read-only file mappings that contain no anonymous pages, such as
// the program's code and constants and the store.
func readOnlyFileMappings() (found []mapping, err error) {
	maps, err := os.Open("/proc/self/smaps")
	if err != nil {
		return nil, err
	}
	defer maps.Close()
	var m mapping
	candidate := false
	for lines := bufio.NewScanner(maps); lines.Scan(); {
		fields := strings.Fields(lines.Text())
		switch {
		case len(fields) >= 5 && strings.Contains(fields[0], "-"):
			_, err := fmt.Sscanf(fields[0], "%x-%x", &m.start, &m.end)
			candidate = err == nil && fields[1][1] != 'w' && fields[4] != "0" // nonzero inode
		case candidate && fields[0] == "Anonymous:":
			if fields[1] == "0" {
				found = append(found, m)
			}
			candidate = false
		}
	}
	return found, nil
}

// dropFilePages unmaps file-backed pages that were needed only once, such as startup code and the
// store pages read while loading. Pages that are needed again fault back in from the page cache.
func dropFilePages() error {
	files, err := readOnlyFileMappings()
	if err != nil {
		return err
	}
	for _, m := range files {
		// Use the raw system call, because these addresses are outside the Go heap.
		if _, _, errno := unix.Syscall(unix.SYS_MADVISE, m.start, m.end-m.start, unix.MADV_DONTNEED); errno != 0 {
			return fmt.Errorf("drop file-backed pages: %w", errno)
		}
	}
	return nil
}

// Constants from <linux/userfaultfd.h>.
const (
	uffdUserModeOnly = 1          // open flag: ignore kernel-mode faults
	uffdAPI          = 0xaa       // the only API version
	uffdWPAsync      = 1 << 15    // feature: faults are never reported
	uffdModeWP       = 1 << 1     // register mode: write protection
	uffdioAPI        = 0xc018aa3f // ioctls
	uffdioRegister   = 0xc020aa00
)

// disableFaultAround makes the kernel map file pages one at a time. By default the kernel maps 16
// cached pages around each fault. For a witness, which uses scattered parts of a large binary,
// three out of four of those pages are never used.
//
// The kernel skips fault-around in ranges that are registered with a userfaultfd for write
// protection. No page is ever protected, and asynchronous mode reports no faults, so nothing reads
// the descriptor. It stays open for the life of the process. On kernels before 6.7, or in a sandbox
// that forbids userfaultfd, the call fails and fault-around stays enabled.
func disableFaultAround() error {
	fd, _, errno := unix.Syscall(unix.SYS_USERFAULTFD, unix.O_CLOEXEC|unix.O_NONBLOCK|uffdUserModeOnly, 0, 0)
	if errno != 0 {
		return fmt.Errorf("disable fault-around: %w", errno)
	}
	api := struct{ api, features, ioctls uint64 }{api: uffdAPI, features: uffdWPAsync}
	_, _, errno = unix.Syscall(unix.SYS_IOCTL, fd, uffdioAPI, uintptr(unsafe.Pointer(&api)))
	if errno != 0 {
		_ = unix.Close(int(fd))
		return fmt.Errorf("disable fault-around: %w", errno)
	}
	files, err := readOnlyFileMappings()
	for _, m := range files {
		part := struct{ start, length, mode, ioctls uint64 }{uint64(m.start), uint64(m.end - m.start), uffdModeWP, 0}
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, fd, uffdioRegister, uintptr(unsafe.Pointer(&part))); errno != 0 {
			return fmt.Errorf("disable fault-around: %w", errno)
		}
	}
	return err
}
