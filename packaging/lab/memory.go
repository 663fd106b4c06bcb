package lab

import (
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
)

// ResidentAndCachedBytes returns the anonymous and shared resident memory of a process plus the
// page cache used by the given file, in bytes. It does not rely on cgroup accounting.
func ResidentAndCachedBytes(pid int, cachedFile string) (used int64, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for _, field := range []string{"RssAnon:", "RssShmem:"} {
		_, rest, _ := strings.Cut(string(status), field)
		var kilobytes int64
		if _, err := fmt.Sscan(rest, &kilobytes); err != nil {
			return 0, fmt.Errorf("read %s of process %d: %w", field, pid, err)
		}
		used += kilobytes << 10
	}
	out, err := exec.Command("fincore", "--bytes", "--noheadings", "--output", "RES", cachedFile).Output()
	if err != nil {
		return 0, fmt.Errorf("ask what is cached of %s: %w", cachedFile, err)
	}
	cached, err := strconv.ParseInt(strings.TrimSpace(string(out)), 10, 64)
	return used + cached, err
}
