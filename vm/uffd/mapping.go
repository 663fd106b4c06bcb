package uffd

import (
	"bytes"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// vma is a virtual memory area: one line of /proc/PID/maps.
type vma struct {
	start, end, offset uint64
	permissions        string
	major, minor       uint32
	inode              uint64
	path               string
}

func parseVMAs(maps []byte) (areas []vma) {
	for line := range bytes.Lines(maps) {
		var a vma
		n, _ := fmt.Sscanf(string(line), "%x-%x %s %x %x:%x %d %s", &a.start, &a.end, &a.permissions, &a.offset, &a.major, &a.minor, &a.inode, &a.path)
		if n >= 7 && len(a.permissions) == 4 && a.start < a.end {
			areas = append(areas, a)
		}
	}
	return areas
}

func readVMAs(pid int) ([]vma, error) {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err == nil && len(maps) == 0 {
		err = os.ErrProcessDone
	}
	return parseVMAs(maps), err
}

// findMapping returns the single shared, writable mapping of a file, which must start at offset 0.
// The kernel may list it as several adjacent areas. A second mapping is an error, because writes
// through it would not be tracked.
func findMapping(areas []vma, file *unix.Stat_t) (AddressRange, error) {
	var r AddressRange
	for _, a := range areas {
		if a.inode != file.Ino || unix.Mkdev(a.major, a.minor) != file.Dev || a.permissions[1] != 'w' {
			continue
		}
		if r.Length == 0 {
			r.Start = a.start
		}
		if a.start != r.end() || a.offset != r.Length || a.permissions[3] != 's' {
			return AddressRange{}, fmt.Errorf("the process maps the RAM file more than once, or privately (%x-%x %s)", a.start, a.end, a.permissions)
		}
		r.Length += a.end - a.start
	}
	if r.Length == 0 || r.Length > uint64(file.Size) {
		return AddressRange{}, fmt.Errorf("the process maps %d bytes of the RAM file, which has %d", r.Length, file.Size)
	}
	return r, nil
}
