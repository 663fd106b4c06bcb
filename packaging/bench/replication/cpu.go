package main

import (
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// process identifies a process whose CPU time counts towards the cost of the measured writes.
type process struct {
	name string
	pid  int
}

// cpuUsage is a reading of the cumulative CPU time of several processes.
type cpuUsage struct {
	processes []process
	used      []time.Duration
}

func readCPUUsage(all []process) (cpuUsage, error) {
	p := cpuUsage{processes: all, used: make([]time.Duration, len(all))}
	for i, proc := range all {
		var spec unix.Timespec
		if err := unix.ClockGettime(cpuClockID(proc.pid), &spec); err != nil {
			return cpuUsage{}, fmt.Errorf("read the CPU time of process %d (%s): %w", proc.pid, proc.name, err)
		}
		p.used[i] = time.Duration(spec.Nano())
	}
	return p, nil
}

// cpuClockID returns the ID of a process's CPU-time clock, like clock_getcpuclockid.
func cpuClockID(pid int) int32 { return int32(^pid<<3 | 2) }

// since returns the CPU time used since before, per process and in total.
func (p cpuUsage) since(before cpuUsage) (parts []time.Duration, all time.Duration) {
	for i, used := range p.used {
		parts = append(parts, used-before.used[i])
		all += used - before.used[i]
	}
	return parts, all
}

// format lists each process's CPU time in microseconds per operation.
func (p cpuUsage) format(parts []time.Duration, ops int) string {
	var entries []string
	for i, part := range parts {
		entries = append(entries, fmt.Sprintf("%s %d", p.processes[i].name, int(part.Microseconds())/max(ops, 1)))
	}
	return strings.Join(entries, ", ")
}
