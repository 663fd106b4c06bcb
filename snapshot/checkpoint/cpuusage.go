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
func guestCPUTime(pid int) time.Duration {
	const cpuClockSched = 2 // CPUCLOCK_SCHED
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|cpuClockSched), &t); err != nil {
		return -1
	}
	return max(time.Duration(t.Nano())-mainThreadCPUTime(pid), 0)
}

// mainThreadCPUTime returns the CPU time of a process's main thread, or 0 if the kernel does not
// report it.
func mainThreadCPUTime(pid int) time.Duration {
	stat, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/schedstat")
	ran, _, _ := strings.Cut(string(stat), " ")
	ns, _ := strconv.ParseInt(ran, 10, 64)
	return time.Duration(ns)
}

// cpuUsage measures a guest's CPU usage between two pauses.
type cpuUsage struct {
	resumedAt   time.Time     // end of the last pause
	cpuAtResume time.Duration // guest CPU time at resumedAt
}

// markResumed records that the guest has just resumed.
func (w *cpuUsage) markResumed(pid int) { w.resumedAt, w.cpuAtResume = time.Now(), guestCPUTime(pid) }

// utilization returns the guest's CPU time since it resumed, as a fraction of the elapsed time. It
// returns 1 if that is unknown.
func (w *cpuUsage) utilization(pid int) float64 {
	now, elapsed := guestCPUTime(pid), time.Since(w.resumedAt)
	if w.resumedAt.IsZero() || now < 0 || w.cpuAtResume < 0 || elapsed <= 0 {
		return 1
	}
	return float64(max(now-w.cpuAtResume, 0)) / float64(elapsed)
}
