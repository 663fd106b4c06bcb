package lab

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// TailFile returns the last lines of a file, or the error text if the file cannot be read.
func TailFile(path string, lines int) string {
	data, err := os.ReadFile(path)
	if err != nil {
		return err.Error() + "\n"
	}
	return LastLines(data, lines)
}

// LastLines returns the last lines of a text.
func LastLines(text []byte, lines int) string {
	all := strings.SplitAfter(string(text), "\n")
	return strings.Join(all[max(0, len(all)-lines-1):], "")
}

// ReadFileFrom returns a file's content from offset on, which is empty if the file is shorter. If
// the file cannot be read, it returns the error text.
func ReadFileFrom(path string, offset int64) []byte {
	data, err := os.ReadFile(path)
	if err != nil {
		return []byte(err.Error() + "\n")
	}
	return data[min(offset, int64(len(data))):]
}

// FileContains reports whether a file contains text.
func FileContains(path, text string) bool {
	data, err := os.ReadFile(path)
	return err == nil && bytes.Contains(data, []byte(text))
}

// checkListening fails unless a socket listens on the TCP port in the network namespace of pid. It
// reads /proc so that the server sees no connection.
func checkListening(pid, port int) error {
	for _, table := range []string{"tcp", "tcp6"} {
		data, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", pid, table))
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(data)) { // proc_net_tcp: index, local address, remote address, state
			const listen = "0A"
			f := strings.Fields(line)
			if len(f) > 3 && strings.HasSuffix(f[1], fmt.Sprintf(":%04X", port)) && f[3] == listen {
				return nil
			}
		}
	}
	return fmt.Errorf("nobody listens on port %d", port)
}

// ParentPID returns the PID of a process's parent.
func ParentPID(pid int) (int, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	text := string(data)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	return strconv.Atoi(fields[1])
}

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

// Process is a process running on a host.
type Process struct {
	PID  int
	Args []string
}

// IsKind reports whether the process is of the given kind: "qemu", or a vmctl subcommand such as
// "node", "witness" or "guard".
func (p Process) IsKind(kind string) bool {
	if kind == "qemu" {
		return strings.Contains(filepath.Base(p.Args[0]), "qemu-system")
	}
	return len(p.Args) > 1 && p.Args[1] == kind
}

// IsStoppedBySignal reports whether every thread of a process is stopped by a signal.
func IsStoppedBySignal(pid int) bool {
	tasks, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	if err != nil || len(tasks) == 0 {
		return false
	}
	for _, path := range tasks {
		data, err := os.ReadFile(path)
		text := string(data)
		if err != nil || !strings.HasPrefix(text[strings.LastIndexByte(text, ')')+1:], " T") {
			return false
		}
	}
	return true
}

// Processes returns all processes running on the host.
func (h *Host) Processes(context.Context) (list []Process, err error) {
	pids, err := h.pids(nil)
	for _, pid := range pids {
		line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		if err == nil && len(line) > 0 { // skip processes that have exited or are zombies
			list = append(list, Process{PID: pid, Args: strings.Split(strings.TrimRight(string(line), "\x00"), "\x00")})
		}
	}
	return list, err
}

// pids returns the processes in the host's network namespace. foreign is an optional cache of PIDs
// in other namespaces, which pids skips and extends. pids reads /proc instead of running `ip netns
// pids`, because the SplitBrainDetector calls it very often.
func (h *Host) pids(foreign map[int]bool) ([]int, error) {
	var own, other unix.Stat_t
	if err := unix.Stat(filepath.Join("/run/netns", h.ns), &own); err != nil {
		return nil, fmt.Errorf("network of host %s: %w", h.Name, err)
	}
	proc, err := os.Open("/proc")
	if err != nil {
		return nil, err
	}
	defer proc.Close()
	names, err := proc.Readdirnames(-1)
	if err != nil {
		return nil, fmt.Errorf("processes of host %s: %w", h.Name, err)
	}
	var pids []int
	for _, name := range names {
		pid, err := strconv.Atoi(name)
		if err != nil || foreign[pid] || unix.Stat("/proc/"+name+"/ns/net", &other) != nil {
			continue
		}
		if other.Ino == own.Ino && other.Dev == own.Dev {
			pids = append(pids, pid)
		} else if foreign != nil {
			foreign[pid] = true
		}
	}
	return pids, nil
}

// MeasureCPUUsage returns the average number of CPUs that a process uses over the next span.
func MeasureCPUUsage(pid int, span time.Duration) (cpus float64) {
	cpuTime := func() int64 {
		var t unix.Timespec
		_ = unix.ClockGettime(int32(^pid<<3|2), &t) // the process's CPU clock; 0 if it has exited
		return t.Nano()
	}
	began, before := time.Now(), cpuTime()
	time.Sleep(span)
	return float64(cpuTime()-before) / float64(time.Since(began))
}
