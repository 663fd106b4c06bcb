package disk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Descriptor is an image's file descriptor in a process.
type Descriptor struct {
	Number int
	Flags  int            // as for open(2)
	Locks  []unix.Flock_t // QEMU's image locks, which belong to the open file
	link   string
}

// Descriptors returns the descriptors with which a process has an image open. A path may have come to name another
// file since the process opened it.
func Descriptors(pid int, image os.FileInfo) (descriptors []Descriptor) {
	links, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid)) // the pattern is valid
	for _, link := range links {
		opened, err := os.Stat(link)
		if err != nil || !IsSameImage(image, opened) {
			continue
		}

		number, _ := strconv.Atoi(filepath.Base(link)) // the kernel has named it
		info, err := os.ReadFile(fmt.Sprintf("/proc/%d/fdinfo/%d", pid, number))
		if err != nil { // it has been closed
			continue
		}
		flags, locks := parseFDInfo(string(info))
		descriptors = append(descriptors, Descriptor{Number: number, Flags: flags, Locks: locks, link: link})
	}
	return descriptors
}

// parseFDInfo reads the format of proc_pid_fdinfo(5). QEMU takes only shared locks, on single bytes.
func parseFDInfo(info string) (flags int, locks []unix.Flock_t) {
	for line := range strings.Lines(info) {
		fields := strings.Fields(line)
		switch {
		case len(fields) == 2 && fields[0] == "flags:":
			value, _ := strconv.ParseInt(fields[1], 8, 0)
			flags = int(value)
		case len(fields) == 9 && fields[2] == "OFDLCK":
			first, _ := strconv.ParseInt(fields[7], 10, 64)
			last, _ := strconv.ParseInt(fields[8], 10, 64)
			locks = append(locks, unix.Flock_t{Type: unix.F_RDLCK, Start: first, Len: last - first + 1})
		}
	}
	return flags, locks
}

// IsWritable reports whether the process can write through the descriptor.
func (d Descriptor) IsWritable() bool { return d.Flags&unix.O_ACCMODE != unix.O_RDONLY }

// IsWriteThrough reports whether each write through the descriptor is durable when it returns.
func (d Descriptor) IsWriteThrough() bool { return d.Flags&unix.O_DSYNC != 0 }

// OpenWriteThrough opens the descriptor's image again with O_DSYNC, and with the same locks and use of the page cache.
func (d Descriptor) OpenWriteThrough() (*os.File, error) {
	file, err := os.OpenFile(d.link, os.O_RDWR|unix.O_DSYNC|(d.Flags&unix.O_DIRECT), 0)
	if err != nil {
		return nil, err
	}

	for _, lock := range d.Locks {
		err := unix.FcntlFlock(file.Fd(), unix.F_OFD_SETLK, &lock)
		if err != nil {
			return nil, errors.Join(fmt.Errorf("lock the image: %w", err), file.Close())
		}
	}
	return file, nil
}
