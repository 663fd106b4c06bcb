package host

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// ProcAndSysFS reads the kernel's /proc and /sys files below Root. The zero value reads this host.
type ProcAndSysFS struct{ Root string }

// AvailableMemoryBytes returns how many bytes can still be allocated, taking cgroup limits into
// account. The result is never negative.
func (s ProcAndSysFS) AvailableMemoryBytes() (int64, error) {
	data, err := os.ReadFile(s.path("/proc/meminfo"))
	if err != nil {
		return 0, fmt.Errorf("read available memory: %w", err)
	}
	kilobytes, ok := statValue(string(data), "MemAvailable:")
	if !ok {
		return 0, fmt.Errorf("read available memory: %s has no MemAvailable", s.path("/proc/meminfo"))
	}
	left := kilobytes << 10
	for _, g := range s.memoryCgroups() {
		if free, limited := g.available(); limited {
			left = min(left, free)
		}
	}
	return max(0, left), nil
}

func (s ProcAndSysFS) path(name string) string { return filepath.Join("/", s.Root, name) }

// memoryCgroup is a cgroup directory with the file and counter names of its cgroup version.
type memoryCgroup struct{ dir, limit, usage, cache string }

// memoryCgroups returns this process's memory cgroup and its ancestors. The directories may not
// exist: a container may mount them elsewhere and cannot see its ancestors.
func (s ProcAndSysFS) memoryCgroups() (list []memoryCgroup) {
	data, _ := os.ReadFile(s.path("/proc/self/cgroup"))
	for line := range strings.Lines(string(data)) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, ok := strings.Cut(rest, ":")
		names := memoryCgroup{limit: "memory.max", usage: "memory.current", cache: "inactive_file"}
		top := "/sys/fs/cgroup"
		switch {
		case !ok || !filepath.IsAbs(path):
			continue
		case slices.Contains(strings.Split(controllers, ","), "memory"):
			top, names = "/sys/fs/cgroup/memory", memoryCgroup{limit: "memory.limit_in_bytes", usage: "memory.usage_in_bytes", cache: "total_inactive_file"}
		case controllers != "":
			continue
		}
		for ; ; path = filepath.Dir(path) {
			g := names
			g.dir = s.path(filepath.Join(top, path))
			list = append(list, g)
			if path == "/" {
				break
			}
		}
	}
	return list
}

// available returns how many more bytes the cgroup may use, or false if it has no limit.
func (g memoryCgroup) available() (int64, bool) {
	limit, limited := g.readInt(g.limit)
	usage, known := g.readInt(g.usage)
	if !limited || !known {
		return 0, false
	}
	stat, _ := os.ReadFile(filepath.Join(g.dir, "memory.stat"))
	cache, _ := statValue(string(stat), g.cache)
	return limit - usage + cache, true
}

// readInt reads a file that holds one integer. It returns false for "max" or a missing file.
func (g memoryCgroup) readInt(name string) (int64, bool) {
	data, err := os.ReadFile(filepath.Join(g.dir, name))
	if err != nil {
		return 0, false
	}
	n, err := strconv.ParseInt(strings.TrimSpace(string(data)), 10, 64)
	return n, err == nil
}

// statValue returns the number on the line that starts with key.
func statValue(text, key string) (int64, bool) {
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) < 2 || fields[0] != key {
			continue
		}
		n, err := strconv.ParseInt(fields[1], 10, 64)
		return n, err == nil
	}
	return 0, false
}
