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

// tick is the kernel's unit of processor time in /proc. It is the same on all of Linux'
// architectures that QEMU runs guests on.
const tick = time.Second / 100

// System is where the kernel's files are; the zero System is this host.
type System struct{ Root string }

func (s System) path(name string) string { return filepath.Join("/", s.Root, name) }

// Process is what a process has taken since it began.
type Process struct {
	CPU      time.Duration // of all its threads
	Resident int64         // bytes of memory that it has now
}

// Process reads what a process has taken.
func (s System) Process(pid int) (p Process, err error) {
	stat, err := os.ReadFile(s.path(fmt.Sprintf("/proc/%d/stat", pid)))
	if err != nil {
		return p, err
	}
	_, rest, _ := bytes.Cut(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" ")) // a program may have any name
	fields := strings.Fields(string(rest))
	const user, system, resident = 11, 12, 21 // counted from the state, the third field of all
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

// Card is what went through a network card since it was made.
type Card struct {
	ReceivedBytes, SentBytes     int64
	ReceivedPackets, SentPackets int64
	Errors, Dropped              int64 // both ways
}

// Turned is a card as its other end sees it: what a tap receives its guest has sent.
func (c Card) Turned() Card {
	c.ReceivedBytes, c.SentBytes = c.SentBytes, c.ReceivedBytes
	c.ReceivedPackets, c.SentPackets = c.SentPackets, c.ReceivedPackets
	return c
}

// Cards reads what went through each card, taps too. It is one file for all, where /sys has eight for each.
func (s System) Cards() map[string]Card {
	table, _ := os.ReadFile(s.path("/proc/net/dev")) // then no card is known
	cards := map[string]Card{}
	for line := range strings.Lines(string(table)) {
		name, rest, _ := strings.Cut(line, ":")
		const bytes, packets, errs, dropped, sent = 0, 1, 2, 3, 8 // columns; those of what was sent follow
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
