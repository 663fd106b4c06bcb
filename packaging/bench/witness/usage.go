package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// result holds the outcome of one measurement.
type result struct {
	pairs         int
	span          time.Duration
	before, after usage
	sent          int // number of heartbeats sent
	latencies     []time.Duration
}

// usage is a reading of the witness's resource counters.
type usage struct {
	at              time.Time
	rss, anon, file int64 // bytes
	peakRSS         int64 // peak RSS in bytes since resetPeakRSS
	cpu             time.Duration
	bytes, packets  int64 // loopback traffic in both directions, each packet counted once
}

func readUsage(pid int) (s usage, err error) {
	s.at = time.Now()
	for key, to := range map[string]*int64{"VmRSS:": &s.rss, "RssAnon:": &s.anon, "RssFile:": &s.file, "VmHWM:": &s.peakRSS} {
		if *to, err = procStatusBytes(pid, key); err != nil {
			return s, err
		}
	}
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return s, err
	}
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	for _, ticks := range fields[11:13] { // utime and stime, in units of 10 ms
		n, err := strconv.ParseInt(ticks, 10, 64)
		if err != nil {
			return s, err
		}
		s.cpu += time.Duration(n) * 10 * time.Millisecond
	}
	if s.bytes, err = loopbackCounter("tx_bytes"); err != nil {
		return s, err
	}
	s.packets, err = loopbackCounter("tx_packets")
	return s, err
}

// resetPeakRSS resets a process's peak RSS (VmHWM).
func resetPeakRSS(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)
}

func procStatusBytes(pid int, key string) (int64, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(data)) {
		if value, ok := strings.CutPrefix(line, key); ok {
			kb, err := strconv.ParseInt(strings.Fields(value)[0], 10, 64)
			return kb * 1024, err
		}
	}
	return 0, fmt.Errorf("process %d has no %s", pid, key)
}

// loopbackCounter reads a counter of the loopback, the only interface in this network namespace. It
// uses /proc/self/net because /sys may show the namespace in which it was mounted.
func loopbackCounter(counter string) (int64, error) {
	data, err := os.ReadFile("/proc/self/net/dev")
	if err != nil {
		return 0, err
	}
	column := map[string]int{"tx_bytes": 8, "tx_packets": 9}[counter]
	for line := range strings.Lines(string(data)) {
		if values, ok := strings.CutPrefix(strings.TrimSpace(line), "lo:"); ok {
			return strconv.ParseInt(strings.Fields(values)[column], 10, 64)
		}
	}
	return 0, fmt.Errorf("no loopback in /proc/self/net/dev")
}

// waitForLinks waits until the witness has at least the given number of connections.
func waitForLinks(ctx context.Context, pid, links int) error {
	const timeout = 2 * time.Minute
	for began := time.Now(); ; {
		n, err := countConnections(pid)
		if err != nil {
			return err
		}
		if n >= links {
			return nil
		}
		if time.Since(began) > timeout {
			return fmt.Errorf("%d of %d links after %s", n, links, timeout)
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// countConnections counts a process's established TCP connections. That excludes the witness's
// listener.
func countConnections(pid int) (n int, err error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/tcp", pid))
	if err != nil {
		return 0, err
	}
	established := map[string]bool{}
	for line := range strings.Lines(string(data)) {
		if f := strings.Fields(line); len(f) > 9 && f[3] == "01" {
			established["socket:["+f[9]+"]"] = true
		}
	}
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return 0, err
	}
	for _, e := range entries {
		if target, _ := os.Readlink(filepath.Join(dir, e.Name())); established[target] {
			n++
		}
	}
	return n, nil
}
