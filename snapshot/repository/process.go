package repository

import (
	"fmt"
	"os"
	"strings"
	"sync"
)

// ProcessID identifies the process that wrote a lock file, even if its PID is reused. Other
// processes on the same host can therefore detect its death immediately.
type ProcessID struct {
	Numbers string `json:"numbers,omitempty"` // boot ID and PID namespace in which PID is valid
	PID     int    `json:"pid,omitempty"`
	Start   string `json:"start,omitempty"` // start time, to detect PID reuse
}

// currentProcess returns the identity of this process, or the zero value if /proc does not provide
// it.
var currentProcess = sync.OnceValue(func() ProcessID {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	space, second := os.Readlink("/proc/self/ns/pid")
	start := processStartTime(os.Getpid())
	if err != nil || second != nil || start == "" {
		return ProcessID{}
	}
	return ProcessID{strings.TrimSpace(string(boot)) + " " + space, os.Getpid(), start}
})

// processStartTime returns the starttime field of /proc/PID/stat, or "" if there is no such
// process.
func processStartTime(pid int) string {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return ""
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	const start = 22 - 3 // starttime is field 22, and fields begins at field 3
	if len(fields) <= start {
		return ""
	}
	return fields[start]
}

// HasExited reports whether the process is known to have exited. It is false for a process of
// another host, boot or PID namespace.
func (o ProcessID) HasExited() bool {
	return o.Numbers != "" && o.Numbers == currentProcess().Numbers && processStartTime(o.PID) != o.Start
}
