package vm

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// clockTick is the unit of CPU times in /proc (USER_HZ). It is the same on all Linux architectures
// on which QEMU runs guests.
const clockTick = time.Second / 100

// ProcFS reads counters from /proc and /sys under Root. The zero value reads those of this
// host.
type ProcFS struct{ Root string }

func (s ProcFS) path(name string) string { return filepath.Join("/", s.Root, name) }

// ProcessUsage is the resource usage of a process.
type ProcessUsage struct {
	CPU      time.Duration // total for all threads since the start
	Resident int64         // current resident memory, in bytes
}

// ProcessUsage returns the resource usage of the process pid.
func (s ProcFS) ProcessUsage(pid int) (p ProcessUsage, err error) {
	stat, err := os.ReadFile(s.path(fmt.Sprintf("/proc/%d/stat", pid)))
	if err != nil {
		return p, err
	}
	_, rest, _ := bytes.Cut(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" ")) // the command name may contain any character
	fields := strings.Fields(string(rest))
	const user, system, resident = 11, 12, 21 // indexes of utime, stime and rss; the slice starts at field 3 of /proc/PID/stat
	if len(fields) <= resident {
		return p, fmt.Errorf("process %d: malformed stat line: %q", pid, stat)
	}
	var numbers [3]int64
	for i, at := range []int{user, system, resident} {
		if numbers[i], err = strconv.ParseInt(fields[at], 10, 64); err != nil {
			return p, fmt.Errorf("process %d: %w", pid, err)
		}
	}
	return ProcessUsage{CPU: time.Duration(numbers[0]+numbers[1]) * clockTick, Resident: numbers[2] * int64(os.Getpagesize())}, nil
}

// NICStats holds the counters of a network interface since its creation.
type NICStats struct {
	ReceivedBytes, SentBytes     int64
	ReceivedPackets, SentPackets int64
	Errors, Dropped              int64 // both directions
}

// SwapDirections swaps the sent and received counters, which turns a tap's counters into the guest's.
func (c NICStats) SwapDirections() NICStats {
	c.ReceivedBytes, c.SentBytes = c.SentBytes, c.ReceivedBytes
	c.ReceivedPackets, c.SentPackets = c.SentPackets, c.ReceivedPackets
	return c
}

// NICStats returns the counters of all network interfaces, including taps, by name. It reads the
// single file /proc/net/dev, whereas /sys would need eight files per interface.
func (s ProcFS) NICStats() map[string]NICStats {
	table, _ := os.ReadFile(s.path("/proc/net/dev")) // an error yields an empty result
	nics := map[string]NICStats{}
	for line := range strings.Lines(string(table)) {
		name, rest, _ := strings.Cut(line, ":")
		const bytes, packets, errs, dropped, sent = 0, 1, 2, 3, 8 // receive columns; the transmit columns start at sent
		var n []int64
		for field := range strings.FieldsSeq(rest) {
			if number, err := strconv.ParseInt(field, 10, 64); err == nil {
				n = append(n, number)
			}
		}
		if len(n) == 2*sent {
			nics[strings.TrimSpace(name)] = NICStats{
				ReceivedBytes: n[bytes], SentBytes: n[sent+bytes], ReceivedPackets: n[packets], SentPackets: n[sent+packets],
				Errors: n[errs] + n[sent+errs], Dropped: n[dropped] + n[sent+dropped],
			}
		}
	}
	return nics
}
