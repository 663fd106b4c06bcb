package uffd

import (
	"bytes"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// vma is a virtual memory area: one line of /proc/PID/maps.
type area struct {
	start, end, offset uint64
	permissions        string
	major, minor       uint32
	inode              uint64
	path               string
}

func parseAreas(maps []byte) (areas []area) {
	for line := range bytes.Lines(maps) {
		var a area
		n, _ := fmt.Sscanf(string(line), "%x-%x %s %x %x:%x %d %s", &a.start, &a.end, &a.permissions, &a.offset, &a.major, &a.minor, &a.inode, &a.path)
		if n >= 7 && len(a.permissions) == 4 && a.start < a.end {
			areas = append(areas, a)
		}
	}
	return areas
}

func readAreas(pid int) ([]area, error) {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err == nil && len(maps) == 0 {
		err = os.ErrProcessDone
	}
	return parseAreas(maps), err
}

// findMapping returns the single shared, writable mapping of a file, which must start at offset 0.
// The kernel may list it as several adjacent areas. A second mapping is an error, because writes
// through it would not be tracked.
func mappingOf(areas []area, file *unix.Stat_t) (Range, error) {
	var r Range
	for _, a := range areas {
		if a.inode != file.Ino || unix.Mkdev(a.major, a.minor) != file.Dev || a.permissions[1] != 'w' {
			continue
		}
		if r.Length == 0 {
			r.Start = a.start
		}
		if a.start != r.end() || a.offset != r.Length || a.permissions[3] != 's' {
			return Range{}, fmt.Errorf("the process maps the RAM file more than once, or privately (%x-%x %s)", a.start, a.end, a.permissions)
		}
		r.Length += a.end - a.start
	}
	if r.Length == 0 || r.Length > uint64(file.Size) {
		return Range{}, fmt.Errorf("the process maps %d bytes of the RAM file, which has %d", r.Length, file.Size)
	}
	return r, nil
}
