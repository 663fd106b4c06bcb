package repository

import (
	"fmt"
	"os"
	"strings"
	"sync"
)

// Owner says which process has put a notice, so that others on its host know at once when
// it has died.
type Owner struct {
	Numbers string `json:"numbers,omitempty"` // where PID means something: a boot and its namespace
	PID     int    `json:"pid,omitempty"`
	Start   string `json:"start,omitempty"` // a later process with this PID has another
}

// Self is this process.
var Self = sync.OnceValue(func() Owner {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	space, second := os.Readlink("/proc/self/ns/pid")
	start := startOf(os.Getpid())
	if err != nil || second != nil || start == "" {
		return Owner{}
	}
	return Owner{strings.TrimSpace(string(boot)) + " " + space, os.Getpid(), start}
})

// startOf is when a process was started, in the kernel's words; empty if there is none.
func startOf(pid int) string {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return ""
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	const start = 22 - 3 // the state, which is the third, comes first here
	if len(fields) <= start {
		return ""
	}
	return fields[start]
}

// Ended says whether the process is known to be no more.
func (o Owner) Ended() bool {
	return o.Numbers != "" && o.Numbers == Self().Numbers && startOf(o.PID) != o.Start
}
