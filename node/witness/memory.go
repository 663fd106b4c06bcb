package witness

import (
	"fmt"
	"math"
	"runtime"
	"runtime/debug"
	"time"

	"vmctl/ha"
	"vmctl/vm/guard"
)

// gcPercent is the GOGC value of a witness process. A witness does little work, so it trades CPU
// time for a small heap.
const gcPercent = 10

// idleGrowthPercent is how much an idle process may grow after trimMemory, as a percentage of the
// live heap. A lower value causes more garbage collection: with 25, a thousand clusters use 0.5 MB
// more memory and 0.1 cores less.
const idleGrowthPercent = 15

// idleSweeps is how many sweeps must pass without a connection being opened or closed before memory
// is returned to the OS.
const idleSweeps = 5

// MinimizeMemory tunes the runtime of a process that runs only a witness. It collects garbage
// early, uses one processor because there is one event loop, and disables fault-around for file
// mappings.
func MinimizeMemory() {
	debug.SetGCPercent(gcPercent)
	runtime.GOMAXPROCS(1)
	_ = disableFaultAround() // failure only costs memory
}

// trimMemory returns unused heap memory to the OS and sets a memory limit. first is true for the
// first call after startup or a burst of connections. Only that call also drops file-backed pages.
func trimMemory(first bool) {
	debug.FreeOSMemory()
	if first {
		_ = dropFilePages()
	}
	setMemoryLimit()
}

// setMemoryLimit limits the process to its current size plus idleGrowthPercent of the live heap.
// Without a limit the collector lets at least 1 MiB of garbage accumulate, however small the heap
// is.
func setMemoryLimit() {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	use := m.HeapAlloc + m.HeapAlloc*idleGrowthPercent/100
	debug.SetMemoryLimit(int64(m.Sys - m.HeapIdle - m.HeapAlloc + use + limitHeadroom))
}

// limitHeadroom is the margin that the Go collector keeps below a memory limit.
const limitHeadroom = 1 << 20

// clearMemoryLimit lets the heap grow again. Under load, a limit set while idle would make the
// collector run continuously.
func clearMemoryLimit() { debug.SetMemoryLimit(math.MaxInt64) }

// sweep runs at most once a second. It resets the links' rate counters, drops silent links, and
// trims memory while the witness is idle.
func (p *loop) sweep(now time.Time) {
	if now.Sub(p.lastSweep) < time.Second {
		return
	}
	p.lastSweep = now
	for _, l := range p.links {
		l.frames = 0
		if time.Duration(ha.Time(guard.Now())-l.lastSeen) > linkTimeout {
			p.drop(l, fmt.Errorf("no data for %s", linkTimeout))
		}
	}
	if p.trim == nil {
		return
	}
	if p.changed || p.buffered > smallReadSize {
		p.changed, p.idleCount = false, 0
		clearMemoryLimit()
	} else if p.idleCount++; p.idleCount%idleSweeps == 0 {
		p.trim(p.idleCount == idleSweeps)
	}
}
