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
const garbage = 10

// idleGrowthPercent is how much an idle process may grow after trimMemory, as a percentage of the
// live heap. A lower value causes more garbage collection: with 25, a thousand clusters use 0.5 MB
// more memory and 0.1 cores less.
const growth = 15

// idleSweeps is how many sweeps must pass without a connection being opened or closed before memory
// is returned to the OS.
const calmAfter = 5

// MinimizeMemory tunes the runtime of a process that runs only a witness. It collects garbage
// early, uses one processor because there is one event loop, and disables fault-around for file
// mappings.
func Lean() {
	debug.SetGCPercent(garbage)
	runtime.GOMAXPROCS(1)
	_ = mapSingly() // failure only costs memory
}

// trimMemory returns unused heap memory to the OS and sets a memory limit. first is true for the
// first call after startup or a burst of connections. Only that call also drops file-backed pages.
func tidy(first bool) {
	debug.FreeOSMemory()
	if first {
		_ = dropFilePages()
	}
	tighten()
}

// setMemoryLimit limits the process to its current size plus idleGrowthPercent of the live heap.
// Without a limit the collector lets at least 1 MiB of garbage accumulate, however small the heap
// is.
func tighten() {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	use := m.HeapAlloc + m.HeapAlloc*growth/100
	debug.SetMemoryLimit(int64(m.Sys - m.HeapIdle - m.HeapAlloc + use + limitHeadroom))
}

// limitHeadroom is the margin that the Go collector keeps below a memory limit.
const limitHeadroom = 1 << 20

// clearMemoryLimit lets the heap grow again. Under load, a limit set while idle would make the
// collector run continuously.
func loosen() { debug.SetMemoryLimit(math.MaxInt64) }

// sweep runs at most once a second. It resets the links' rate counters, drops silent links, and
// trims memory while the witness is idle.
func (p *loop) sweep(now time.Time) {
	if now.Sub(p.swept) < time.Second {
		return
	}
	p.swept = now
	for _, l := range p.links {
		l.frames = 0
		if time.Duration(ha.Time(guard.Now())-l.heard) > silence {
			p.drop(l, fmt.Errorf("no data for %s", silence))
		}
	}
	if p.tidy == nil {
		return
	}
	if p.changed || p.held > quick {
		p.changed, p.calm = false, 0
		loosen()
	} else if p.calm++; p.calm%calmAfter == 0 {
		p.tidy(p.calm == calmAfter)
	}
}
