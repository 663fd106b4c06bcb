package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// vcpuTimes returns how long a QEMU's vCPU threads have run and how long they have waited in the
// run queue. A long wait indicates a busy machine.
func vcpuTimes(pid int) (ran, waited time.Duration) {
	tasks, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	if err != nil {
		return 0, 0
	}
	for _, task := range tasks {
		comm, err := os.ReadFile(filepath.Join(task, "comm"))
		if err != nil || !strings.HasPrefix(string(comm), "CPU ") {
			continue
		}
		stat, err := os.ReadFile(filepath.Join(task, "schedstat"))
		if err != nil {
			continue
		}
		var r, w int64
		if _, err := fmt.Sscan(string(stat), &r, &w); err == nil {
			ran, waited = ran+time.Duration(r), waited+time.Duration(w)
		}
	}
	return ran, waited
}
