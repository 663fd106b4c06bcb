package main

import (
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// process identifies a process whose CPU time is charged to a load.
type process struct {
	name string
	pid  int
}

// cpuUsage is a reading of the cumulative CPU time of several processes.
type processor struct {
	of   []process
	used []time.Duration
}

func processorOf(all []process) (processor, error) {
	p := processor{of: all, used: make([]time.Duration, len(all))}
	for i, one := range all {
		var spec unix.Timespec
		if err := unix.ClockGettime(clockOf(one.pid), &spec); err != nil {
			return processor{}, fmt.Errorf("read the processor time of process %d (%s): %w", one.pid, one.name, err)
		}
		p.used[i] = time.Duration(spec.Nano())
	}
	return p, nil
}

// cpuClockID returns the ID of a process's CPU-time clock, like clock_getcpuclockid.
func clockOf(pid int) int32 { return int32(^pid<<3 | 2) }

// since returns the CPU time used since before, per process and in total.
func (p processor) since(before processor) (parts []time.Duration, all time.Duration) {
	for i, used := range p.used {
		parts = append(parts, used-before.used[i])
		all += used - before.used[i]
	}
	return parts, all
}

// format lists each process's CPU time in microseconds per operation.
func (p processor) text(parts []time.Duration, ops int) string {
	var words []string
	for i, part := range parts {
		words = append(words, fmt.Sprintf("%s %d", p.of[i].name, int(part.Microseconds())/max(ops, 1)))
	}
	return strings.Join(words, ", ")
}
