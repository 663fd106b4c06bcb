package lab

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

// The recorder samples both hosts 50 times a second, in several labs at once, so it caches what it
// can between samples.

// cacheLifetime is the number of uses after which cached process and thread lists are rebuilt.
const relook = 50

// watchedHost is the recorder's view of one host. Only one goroutine may use it.
type watched struct {
	name    string
	process func(context.Context) int // returns the PID of the guest's QEMU, or 0
	runs    func(pid int) string      // returns the path of a QEMU's trace
	records string                    // directory of the traces, or "" if unknown

	newest time.Time // last seen modification time of traceDir
	fresh  int       // remaining rescans after a change of traceDir

	vcpus []thread
	of    int // the process that vcpus belong to
	reads int
}

func (h *Host) watch(uuid string) *watched {
	s := sight{host: h, uuid: uuid}
	return &watched{
		name:    h.Name,
		process: func(context.Context) int { return s.process() },
		runs:    func(pid int) string { return filepath.Join(h.runs(), strconv.Itoa(pid)) },
		records: h.runs(),
	}
}

// mayHaveLaunched reports whether a QEMU may have been launched on the host since the last call. A
// QEMU creates its trace file before its vCPU threads.
func (w *watched) launched() bool {
	info, err := os.Stat(w.records)
	if err != nil {
		return true
	}
	if at := info.ModTime(); !at.Equal(w.newest) {
		w.newest, w.fresh = at, freshLooks // file timestamps may advance only every 10 ms
	}
	if w.fresh == 0 {
		return false
	}
	w.fresh--
	return true
}

// rescansAfterLaunch is the number of samples in which a host's processes are rescanned after a
// launch.
const freshLooks = 3

// qemuFinder finds a guest's QEMU among a host's processes.
type sight struct {
	host  *Host
	uuid  string
	looks int
	// foreign caches the PIDs of other network namespaces. A QEMU is forked from a process in its
	// host's namespace, so it is never foreign. The cache still expires because PIDs are reused.
	strangers map[int]bool
}

func (s *sight) process() int {
	if s.looks%relook == 0 {
		s.strangers = map[int]bool{}
	}
	s.looks++
	pids, err := s.host.pids(s.strangers)
	if err != nil {
		return 0
	}
	return s.host.qemuAmong(pids, s.uuid)
}
