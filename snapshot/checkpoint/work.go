package checkpoint

import (
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// guestCPUTime returns the CPU time that a QEMU process has spent on its guest, or a negative value
// if that is unknown. It excludes the main thread, whose cleanup after each checkpoint takes as
// much CPU time as a nearly idle guest does.
func processorTime(pid int) time.Duration {
	const scheduled = 2 // CPUCLOCK_SCHED
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|scheduled), &t); err != nil {
		return -1
	}
	return max(time.Duration(t.Nano())-firstThreadTime(pid), 0)
}

// mainThreadCPUTime returns the CPU time of a process's main thread, or 0 if the kernel does not
// report it.
func firstThreadTime(pid int) time.Duration {
	stat, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/schedstat")
	ran, _, _ := strings.Cut(string(stat), " ")
	ns, _ := strconv.ParseInt(ran, 10, 64)
	return time.Duration(ns)
}

// cpuUsage measures a guest's CPU usage between two pauses.
type work struct {
	runs   time.Time     // end of the last pause
	before time.Duration // guest CPU time at resumedAt
}

// markResumed records that the guest has just resumed.
func (w *work) goOn(pid int) { w.runs, w.before = time.Now(), processorTime(pid) }

// utilization returns the guest's CPU time since it resumed, as a fraction of the elapsed time. It
// returns 1 if that is unknown.
func (w *work) part(pid int) float64 {
	now, ran := processorTime(pid), time.Since(w.runs)
	if w.runs.IsZero() || now < 0 || w.before < 0 || ran <= 0 {
		return 1
	}
	return float64(max(now-w.before, 0)) / float64(ran)
}
