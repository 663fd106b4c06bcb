package convert

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
)

func readTrimmed(path ...string) string {
	text, _ := os.ReadFile(filepath.Join(path...))
	return strings.TrimSpace(string(text))
}

// describeMachine returns the hardware and operating system of the local machine.
func describeMachine() *PhysicalMachine {
	name, _ := os.Hostname()
	m := &PhysicalMachine{Name: name, CPUs: runtime.NumCPU(), Disks: []PhysicalDisk{}, NICs: []PhysicalNIC{}, ByPath: []string{}}
	for line := range strings.Lines(readTrimmed("/etc/os-release")) {
		if text, ok := strings.CutPrefix(line, "PRETTY_NAME="); ok {
			m.System = strings.Trim(strings.TrimSpace(text), `"'`)
		}
	}
	if fields := strings.Fields(readTrimmed("/proc/meminfo")); len(fields) > 1 {
		kib, _ := strconv.ParseInt(fields[1], 10, 64)
		m.Memory = kib << 10
	}
	_, err := os.Stat("/sys/firmware/efi")
	m.UEFI = err == nil
	disks, _ := os.ReadDir("/sys/class/block")
	for _, entry := range disks {
		dir := filepath.Join("/sys/class/block", entry.Name())
		sectors, _ := strconv.ParseInt(readTrimmed(dir, "size"), 10, 64)
		if sectors == 0 || readTrimmed(dir, "partition") != "" {
			continue
		}
		_, deviceErr := os.Stat(filepath.Join(dir, "device"))
		sector, _ := strconv.Atoi(readTrimmed(dir, "queue", "logical_block_size"))
		m.Disks = append(m.Disks, PhysicalDisk{
			Sector: sector,
			Path:   "/dev/" + strings.ReplaceAll(entry.Name(), "!", "/"), Size: sectors * 512, Name: readTrimmed(dir, "device", "model"),
			Main: deviceErr == nil && readTrimmed(dir, "ro") != "1" && readTrimmed(dir, "removable") != "1",
		})
	}
	interfaces, _ := os.ReadDir("/sys/class/net")
	for _, entry := range interfaces {
		dir := filepath.Join("/sys/class/net", entry.Name())
		if _, err := os.Stat(filepath.Join(dir, "device")); err == nil {
			m.NICs = append(m.NICs, PhysicalNIC{entry.Name(), readTrimmed(dir, "address")})
		}
	}
	for line := range strings.Lines(readTrimmed("/etc/fstab")) {
		line = strings.TrimSpace(line)
		if strings.HasPrefix(line, "/dev/") && !strings.HasPrefix(line, "/dev/mapper/") && !strings.HasPrefix(line, "/dev/disk/by-uuid/") {
			m.ByPath = append(m.ByPath, line)
		}
	}
	return m
}

// mountPoints returns one mount point for each file system on a disk, its partitions, or devices
// stacked on them.
func mountPoints(disk string) (points []string) {
	numbers := map[string]bool{}
	var add func(dir string)
	add = func(dir string) {
		number := readTrimmed(dir, "dev")
		if number == "" || numbers[number] {
			return
		}
		numbers[number] = true
		parts, _ := filepath.Glob(filepath.Join(dir, "*", "partition"))
		for _, part := range parts {
			add(filepath.Dir(part))
		}
		holders, _ := os.ReadDir(filepath.Join(dir, "holders"))
		for _, holder := range holders {
			add(filepath.Join("/sys/class/block", holder.Name()))
		}
	}
	real, err := filepath.EvalSymlinks(disk)
	if err != nil {
		return nil
	}
	add(filepath.Join("/sys/class/block", filepath.Base(real)))
	seen := map[string]bool{}
	mounted, _ := mounts.Read()
	for _, m := range mounted {
		number := fmt.Sprintf("%d:%d", m.Major, m.Minor)
		if m.Major == 0 { // btrfs uses an anonymous device number
			var stat unix.Stat_t
			if unix.Stat(m.Source, &stat) == nil && stat.Mode&unix.S_IFMT == unix.S_IFBLK {
				number = fmt.Sprintf("%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev))
			}
		}
		if numbers[number] && !seen[number] {
			seen[number] = true
			points = append(points, m.Mountpoint)
		}
	}
	slices.Reverse(points) // nested mounts first
	return points
}
