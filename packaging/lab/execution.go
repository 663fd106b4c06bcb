package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// vCPU time on both hosts does not prove split brain. The vCPU threads of a standby QEMU also use
// CPU time: to start (1.6 ms), to load the state, and to exit. A test in package vm shows that they
// execute no guest code meanwhile.
//
// Every QEMU therefore logs the trace event vm_state_notify before it starts its vCPUs
// (vm_prepare_start in softmmu/cpus.c). A QEMU whose trace lacks that event has executed nothing,
// even if it was killed immediately. A QEMU without a readable trace counts as executing, unless it
// was killed while stopped by a signal and so used its CPU time only to exit.

// busyQEMU is a QEMU whose vCPU threads used CPU time since the previous sample.
type busyQEMU struct {
	*watchedHost
	pid        int
	onlyExited bool // the QEMU was killed while under SIGSTOP, so it used the CPU time only to exit
}

// hasExecuted reports whether the QEMU may have run guest code by the given time, and explains the
// verdict in why.
func (q busyQEMU) hasExecuted(at time.Time) (why string, executed bool) {
	if q.onlyExited {
		return "it was killed while it stood still", false
	}
	trace, err := os.ReadFile(q.tracePath(q.pid))
	if err != nil {
		return "there is no record of when it ran: " + err.Error(), true
	}
	ran, err := firstRun(string(trace))
	switch {
	case err != nil:
		return err.Error(), true
	case ran.IsZero() || ran.After(at):
		return "it waits", false
	}
	return "it was let run at " + ran.Format(time.StampMilli), true
}

// firstRun returns when a QEMU first started its vCPUs according to its trace, or the zero time if
// it has not. QEMU's log trace backend writes lines of the form PID@SECONDS.MICROSECONDS:EVENT.
func firstRun(trace string) (time.Time, error) {
	for line := range strings.Lines(trace) {
		stamp, _, found := strings.Cut(line, "vm_state_notify running 1 ")
		if !found {
			continue
		}
		return parseTraceTime(stamp)
	}
	return time.Time{}, nil
}

func parseTraceTime(stamp string) (time.Time, error) {
	_, stamp, _ = strings.Cut(strings.TrimSuffix(stamp, ":"), "@")
	seconds, micros, _ := strings.Cut(stamp, ".")
	s, err := strconv.ParseInt(seconds, 10, 64)
	us, err2 := strconv.ParseInt(micros, 10, 64)
	if err := errors.Join(err, err2); err != nil {
		return time.Time{}, fmt.Errorf("when it ran is not to be read: %w", err)
	}
	return time.Unix(s, us*int64(time.Microsecond)), nil
}

// checkOverlap is called when the vCPU threads on both hosts used CPU time in the same sampling
// interval. It records split brain if both QEMUs had run guest code by then. Otherwise it records
// the overlap as harmless.
func (r *SplitBrainDetector) checkOverlap(at time.Time, both []busyQEMU) {
	text, executions := at.Format(time.StampMilli)+": vCPUs ran on both hosts", 0
	for _, q := range both {
		why, executed := q.hasExecuted(at)
		text += fmt.Sprintf("; on %s process %d: %s", q.name, q.pid, why)
		if executed {
			executions++
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if executions < 2 {
		r.benignOverlaps = append(r.benignOverlaps, text)
	} else if !r.allowsMuteCopy {
		r.violations = append(r.violations, text)
	}
}

// AllowMuteCopy accepts that two copies of the guest execute, as after a fast failover. Records from both hosts
// remain a violation.
func (r *SplitBrainDetector) AllowMuteCopy() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.allowsMuteCopy = true
}

// tracingQEMUScript wraps QEMU so that it logs when it starts a guest's vCPUs.
const tracingQEMUScript = `#!/bin/sh
case " $* " in *" -uuid "*) set -- "$@" -name debug-threads=on -msg timestamp=on -trace vm_state_notify -D "DIR/$$";; esac
exec QEMU "$@"
`

// cachedProbes is a line of tracingQEMUScript that asks QEMU for each list of its capabilities only once.
const cachedProbes = `case "$*" in *[\ =,]help|--version|"-machine none -accel tcg "*) answer="DIR/bin/answer$1$2$3"
  [ -e "$answer" ] || { QEMU "$@" >"$answer.$$" && mv "$answer.$$" "$answer"; }; exec cat "$answer";; esac
`

// traceDir returns the directory that holds the traces of the host's QEMUs and the wrapper script.
func (h *Host) traceDir() string { return h.dir + ".qemu" }

// DefaultQEMUPath returns the path of the QEMU wrapper that the host runs unless InstallScript
// overrides it.
func (h *Host) DefaultQEMUPath() string {
	return filepath.Join(h.traceDir(), "bin", "qemu-system-x86_64")
}

func (h *Host) installQEMU() error {
	qemu, err := exec.LookPath(filepath.Base(h.DefaultQEMUPath()))
	if err != nil {
		return err
	}
	script := tracingQEMUScript
	if h.lab.TraceSerial {
		script = strings.Replace(script, ";; esac", traceSerialOptions+";; esac", 1)
	}
	if h.lab.CacheProbes {
		script = strings.Replace(script, "exec QEMU", cachedProbes+"exec QEMU", 1)
	}
	script = strings.NewReplacer("QEMU", qemu, "DIR", h.traceDir()).Replace(script)
	return errors.Join(os.MkdirAll(filepath.Dir(h.DefaultQEMUPath()), 0o755),
		os.WriteFile(h.DefaultQEMUPath(), []byte(script), 0o755), os.Chmod(h.traceDir(), 0o777))
}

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
