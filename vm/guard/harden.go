package guard

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"

	"golang.org/x/sys/unix"
)

const (
	mclOnFault      = 4  // MCL_ONFAULT: lock pages on first access, not the whole binary
	guardPriority   = 40 // SCHED_FIFO priority, below that of the kernel's interrupt threads (50)
	guardOOMScore   = -999
	heapLimit       = 48 << 20
	guardProcessors = 4
)

// tuneRuntime keeps the Go runtime from interrupting the event loop. The loop does not allocate in
// the steady state, so garbage collection is turned off, with a memory limit as a backstop.
// GOMAXPROCS is fixed so that the loop always finds a free P when it wakes, even if another
// goroutine is running on a single-core host.
func tuneRuntime() {
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(heapLimit)
	runtime.GOMAXPROCS(guardProcessors)
}

// hardening records whether the host let the guard lock its memory and use real-time priority.
type hardening struct{ locked, realTime bool }

// harden protects the guard against swapping, CPU load and the OOM killer. It must run on the event
// loop's thread, and after QEMU has been started, so that QEMU inherits none of the settings.
// Failures are reported but not fatal, so guards also work on unprivileged test hosts.
func harden() (hardening, error) {
	var h hardening
	var errs []error
	if err := releaseStartupMemory(); err != nil {
		errs = append(errs, fmt.Errorf("release startup memory: %w", err))
	}
	if err := unix.Mlockall(unix.MCL_CURRENT | unix.MCL_FUTURE | mclOnFault); err != nil {
		errs = append(errs, fmt.Errorf("lock memory: %w", err))
	} else {
		h.locked = true
	}
	if err := setRealTimePriority(); err != nil {
		errs = append(errs, fmt.Errorf("set real-time priority: %w", err))
	} else {
		h.realTime = true
	}
	// Containers deny this write. The guard is small enough to be an unlikely OOM victim anyway.
	_ = writeProc("self", "oom_score_adj", guardOOMScore)
	return h, errors.Join(errs...)
}

// LockMemoryAndRaisePriority locks the current process in memory, gives it real-time priority and
// shields it from the OOM killer, as a guard does for itself. The error lists the protections that
// failed; the others remain in effect.
func LockMemoryAndRaisePriority() error {
	_, err := harden()
	return err
}

// setRealTimePriority puts all threads of the guard under SCHED_FIFO with the same priority. New
// threads inherit the priority, and the guard starts no more processes that could inherit it.
//
// Raising only the event loop's thread would livelock. On returning from a system call, that thread
// may have to wait for the Go runtime's sysmon thread, and spins on sched_yield to do so. But
// sched_yield never yields to a normal-class thread on the same CPU, so both threads would stall
// until the kernel throttles real-time threads. With equal priorities, sched_yield works as the
// runtime expects.
func setRealTimePriority() error {
	attr := unix.SchedAttr{Size: unix.SizeofSchedAttr, Policy: unix.SCHED_FIFO, Priority: guardPriority}
	return setSchedAttr(&attr)
}

// setNormalPriority returns all threads to SCHED_NORMAL.
func setNormalPriority() {
	_ = setSchedAttr(&unix.SchedAttr{Size: unix.SizeofSchedAttr, Policy: unix.SCHED_NORMAL})
}

func setSchedAttr(attr *unix.SchedAttr) error {
	done := map[int]bool{}
	for {
		tasks, err := os.ReadDir("/proc/self/task")
		if err != nil {
			return err
		}
		before := len(done)
		for _, task := range tasks {
			tid, err := strconv.Atoi(task.Name())
			if err != nil || done[tid] {
				continue
			}
			if err := unix.SchedSetAttr(tid, attr, 0); err != nil && err != unix.ESRCH {
				return err
			}
			done[tid] = true
		}
		if len(done) == before {
			return nil // any newer thread inherits the attributes
		}
	}
}

// applyLimits applies l to QEMU. It must run right after spawn, before QEMU creates more threads.
func (c *child) applyLimits(l ProcessPriorities) error {
	var errs []error
	if l.OOMScoreAdj != nil { // containers deny this, so permission errors are ignored
		if err := writeProc(strconv.Itoa(c.pid), "oom_score_adj", *l.OOMScoreAdj); !errors.Is(err, fs.ErrPermission) {
			errs = append(errs, err)
		}
	}
	if l.Nice != nil {
		errs = append(errs, unix.Setpriority(unix.PRIO_PROCESS, c.pid, *l.Nice))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("set the limits of QEMU: %w", err)
	}
	return nil
}

func writeProc(pid, file string, value int) error {
	return os.WriteFile("/proc/"+pid+"/"+file, []byte(strconv.Itoa(value)), 0)
}
