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
const tick = time.Second / 100

// SystemStats reads counters from /proc and /sys under Root. The zero value reads those of this
// host.
type System struct{ Root string }

func (s System) path(name string) string { return filepath.Join("/", s.Root, name) }

// ProcessUsage is the resource usage of a process.
type Process struct {
	CPU      time.Duration // total for all threads since the start
	Resident int64         // current resident memory, in bytes
}

// Process returns the resource usage of the process pid.
func (s System) Process(pid int) (p Process, err error) {
	stat, err := os.ReadFile(s.path(fmt.Sprintf("/proc/%d/stat", pid)))
	if err != nil {
		return p, err
	}
	_, rest, _ := bytes.Cut(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" ")) // the command name may contain any character
	fields := strings.Fields(string(rest))
	const user, system, resident = 11, 12, 21 // indexes relative to the state, which is field 3
	if len(fields) <= resident {
		return p, fmt.Errorf("process %d: the kernel's line makes no sense: %q", pid, stat)
	}
	var numbers [3]int64
	for i, at := range []int{user, system, resident} {
		if numbers[i], err = strconv.ParseInt(fields[at], 10, 64); err != nil {
			return p, fmt.Errorf("process %d: %w", pid, err)
		}
	}
	return Process{CPU: time.Duration(numbers[0]+numbers[1]) * tick, Resident: numbers[2] * int64(os.Getpagesize())}, nil
}

// NICStats holds the counters of a network interface since its creation.
type Card struct {
	ReceivedBytes, SentBytes     int64
	ReceivedPackets, SentPackets int64
	Errors, Dropped              int64 // both directions
}

// Reversed swaps the sent and received counters, which turns a tap's counters into the guest's.
func (c Card) Turned() Card {
	c.ReceivedBytes, c.SentBytes = c.SentBytes, c.ReceivedBytes
	c.ReceivedPackets, c.SentPackets = c.SentPackets, c.ReceivedPackets
	return c
}

// NICs returns the counters of all network interfaces, including taps, by name. It reads the single
// file /proc/net/dev, whereas /sys would need eight files per interface.
func (s System) Cards() map[string]Card {
	table, _ := os.ReadFile(s.path("/proc/net/dev")) // an error yields an empty result
	cards := map[string]Card{}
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
			cards[strings.TrimSpace(name)] = Card{
				ReceivedBytes: n[bytes], SentBytes: n[sent+bytes], ReceivedPackets: n[packets], SentPackets: n[sent+packets],
				Errors: n[errs] + n[sent+errs], Dropped: n[dropped] + n[sent+dropped],
			}
		}
	}
	return cards
}
