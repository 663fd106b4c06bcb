package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"vmctl/packaging/lab"
)

// idleTime is the length of the measurement window.
const idleTime = 30 * time.Second

// measureIdle measures the resident memory and CPU time of both agents, the witness and the guard
// while the cluster runs one unprotected guest. It returns a Markdown report.
func measureIdle(ctx context.Context, binary string, files lab.GuestBootFiles) (table string, err error) {
	err = inLab(ctx, binary, func(l *lab.Lab) error {
		if err := l.FormCluster(ctx); err != nil {
			return err
		}
		v, err := l.A.CreateBenchGuest(ctx, files)
		if err != nil {
			return err
		}
		if _, err := l.WaitForGuestResponse(ctx, time.Minute); err != nil {
			return err
		}
		guard, err := lab.ParentPID(v.PID)
		if err != nil {
			return err
		}
		var rows strings.Builder
		processes := []struct {
			name string
			pid  int
		}{{"agent of the owner", l.A.AgentProcess().Pid}, {"agent of the peer", l.B.AgentProcess().Pid}, {"witness", l.Witness.AgentProcess().Pid}, {"guard", guard}}
		var before []time.Duration
		for _, p := range processes {
			used, err := cpuTime(p.pid)
			if err != nil {
				return err
			}
			before = append(before, used)
		}
		time.Sleep(idleTime)
		for i, p := range processes {
			used, err := cpuTime(p.pid)
			if err != nil {
				return err
			}
			rss, err := memoryBytes(p.pid, "VmRSS")
			if err != nil {
				return err
			}
			private, err := memoryBytes(p.pid, "RssAnon")
			if err != nil {
				return err
			}
			fmt.Fprintf(&rows, "| %s | %.1f | %.1f | %.2f |\n", p.name, float64(rss)/1e6, float64(private)/1e6, 100*float64(used-before[i])/float64(idleTime))
		}
		table = "# Idle cluster\n" +
			"\n" +
			"A cluster of two nodes and a witness runs one unprotected Linux guest on node a. Leases are renewed five times per second.\n" +
			"The table shows resident memory (VmRSS) at the end of the run and CPU time (utime+stime) over " + idleTime.String() + ". Command: `make bench`.\n" +
			"The private part is RssAnon. The rest is mostly pages of the binary, which all vmctl processes on a host share.\n\n" +
			"| process | resident memory, MB | private, MB | CPU, % of a core |\n|---|---|---|---|\n" + rows.String()
		return nil
	})
	return table, err
}

// procStatFields returns the fields of /proc/PID/stat that follow the command name.
func procStatFields(pid int) ([]string, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return nil, err
	}
	text := string(data)
	return strings.Fields(text[strings.LastIndexByte(text, ')')+1:]), nil
}

// cpuTime returns a process's utime + stime, which the kernel counts in units of 10 ms.
func cpuTime(pid int) (time.Duration, error) {
	fields, err := procStatFields(pid)
	if err != nil {
		return 0, err
	}
	var ticks int64
	for _, field := range fields[11:13] {
		n, err := strconv.ParseInt(field, 10, 64)
		if err != nil {
			return 0, err
		}
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond, nil
}

// memoryBytes returns a field of a process's status in bytes.
func memoryBytes(pid int, field string) (int64, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for _, line := range strings.Split(string(data), "\n") {
		if value, ok := strings.CutPrefix(line, field+":"); ok {
			kb, err := strconv.ParseInt(strings.Fields(value)[0], 10, 64)
			return kb * 1024, err
		}
	}
	return 0, fmt.Errorf("process %d has no %s", pid, field)
}
