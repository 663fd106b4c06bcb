package lab

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

// The SplitBrainDetector samples both hosts 50 times a second, and several tests run at once, so
// the detector caches what it can between samples.

// cacheLifetime is the number of uses after which cached process and thread lists are rebuilt.
const cacheLifetime = 50

// watchedHost holds what the SplitBrainDetector knows about the guest's QEMU on one host. Only one
// goroutine may use it.
type watchedHost struct {
	name      string
	qemuPID   func(context.Context) int // returns the PID of the guest's QEMU, or 0
	tracePath func(pid int) string      // returns the path of a QEMU's trace
	traceDir  string                    // directory of the traces, or "" if unknown

	traceDirModified time.Time // last seen modification time of traceDir
	rescansLeft      int       // remaining rescans after a change of traceDir

	vcpus    []vcpuThread
	vcpusPID int // the process that vcpus belong to
	reads    int
}

func (h *Host) watch(uuid string) *watchedHost {
	s := qemuFinder{host: h, uuid: uuid}
	return &watchedHost{
		name:      h.Name,
		qemuPID:   func(context.Context) int { return s.find() },
		tracePath: func(pid int) string { return filepath.Join(h.traceDir(), strconv.Itoa(pid)) },
		traceDir:  h.traceDir(),
	}
}

// mayHaveLaunched reports whether a QEMU may have been launched on the host since the last call. It
// watches the directory of QEMU's trace files, because every QEMU creates its trace file before it
// starts its vCPU threads.
func (w *watchedHost) mayHaveLaunched() bool {
	info, err := os.Stat(w.traceDir)
	if err != nil {
		return true
	}
	if at := info.ModTime(); !at.Equal(w.traceDirModified) {
		w.traceDirModified, w.rescansLeft = at, rescansAfterLaunch // rescan several times: timestamps may advance only every 10 ms
	}
	if w.rescansLeft == 0 {
		return false
	}
	w.rescansLeft--
	return true
}

// rescansAfterLaunch is how many times a host's processes are searched for a new QEMU after a new
// QEMU trace file has appeared.
const rescansAfterLaunch = 3

// qemuFinder finds a guest's QEMU among a host's processes.
type qemuFinder struct {
	host  *Host
	uuid  string
	scans int
	// foreign caches the PIDs that belong to other network namespaces, so that later scans skip
	// them. This cannot hide a QEMU, which is in its host's namespace from the start. The cache
	// expires because PIDs are reused.
	foreign map[int]bool
}

func (s *qemuFinder) find() int {
	if s.scans%cacheLifetime == 0 {
		s.foreign = map[int]bool{}
	}
	s.scans++
	pids, err := s.host.pids(s.foreign)
	if err != nil {
		return 0
	}
	return s.host.findQEMU(pids, s.uuid)
}
