package guard

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
)

// IsProcessStopped reports whether every thread of a process is stopped by a signal, as in a frozen
// QEMU. It reads /proc, so it works when the guard is unresponsive.
func IsProcessStopped(pid int) bool {
	threads, err := filepath.Glob("/proc/" + strconv.Itoa(pid) + "/task/*/stat")
	for _, path := range threads {
		stat, err := os.ReadFile(path)
		if i := bytes.LastIndexByte(stat, ')'); err != nil || i < 0 || !bytes.HasPrefix(stat[i+1:], []byte(" T ")) {
			return false
		}
	}
	return err == nil && len(threads) > 0
}

// IsProcessKilled reports whether SIGKILL was sent to a process that has not exited yet, because one
// of its threads waits for a dead disk. No thread of such a process ever runs user or guest code again.
func IsProcessKilled(pid int) bool {
	status, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/status")
	var pending uint64
	_, signals, _ := bytes.Cut(status, []byte("\nShdPnd:"))
	_, err := fmt.Sscanf(string(signals), "%x", &pending)
	return err == nil && pending&(1<<(syscall.SIGKILL-1)) != 0
}

// startTime returns the start time of a process in clock ticks since boot. The pid and start time
// together identify a process even if the pid is reused.
func startTime(pid int) (uint64, error) {
	data, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return 0, fmt.Errorf("read start time: %w", err)
	}
	return parseStartTime(data)
}

// parseStartTime returns field 22 of /proc/PID/stat. Field 2 is the program name in parentheses and
// may itself contain spaces and parentheses.
func parseStartTime(stat []byte) (uint64, error) {
	const field = 22 - 3 // index among the fields after the name
	i := bytes.LastIndexByte(stat, ')')
	fields := bytes.Fields(stat[i+1:])
	if i < 0 || len(fields) <= field {
		return 0, fmt.Errorf("read start time: unexpected form of /proc/PID/stat: %.80q", stat)
	}
	n, err := strconv.ParseUint(string(fields[field]), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("read start time: %w", err)
	}
	return n, nil
}
