package vm

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"vmctl/vm/memory"
)

// ramOutsideCgroupOf returns how much of a guest's RAM the limit of its QEMU's cgroup does not cover. Linux charges a page for
// good to whoever has written it first, which is the agent in a migration, a failover or a restore. In doubt the result is
// too small, because a limit that is too low kills the guest.
func ramOutsideCgroupOf(pid int, ramPath string) int64 {
	g, err := cgroupOf(pid, "memory")
	if err != nil {
		return 0
	}
	return g.ramOutside(ramPath)
}

func (g cgroup) ramOutside(ramPath string) int64 {
	allocated, err := memory.AllocatedBytes(ramPath) // first, because both figures grow
	if err != nil {
		return 0
	}
	if !g.isGuestGroup() { // QEMU is about to get a new one
		return allocated
	}

	stat, _ := os.ReadFile(filepath.Join(g.dir, "memory.stat"))
	counters := map[string]int64{}
	for line := range strings.Lines(string(stat)) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		counters[name], _ = strconv.ParseInt(value, 10, 64)
	}
	resident, isKnown := counters["shmem"]
	if !isKnown {
		return 0
	}

	swapped := counters["swap"]
	if g.unified {
		text, _ := os.ReadFile(filepath.Join(g.dir, "memory.swap.current")) // absent without swap
		swapped, _ = strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	}
	return max(0, allocated-resident-swapped)
}
