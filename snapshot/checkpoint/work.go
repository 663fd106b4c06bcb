package checkpoint

import (
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// processorTime is what a QEMU has taken of the processors for its guest; less than 0: it is not known.
// Its first thread is left out: that clears up after each checkpoint, for as long as a quiet guest works.
func processorTime(pid int) time.Duration {
	const scheduled = 2 // of the clocks that a process has
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|scheduled), &t); err != nil {
		return -1
	}
	return max(time.Duration(t.Nano())-firstThreadTime(pid), 0)
}

// firstThreadTime is 0 where the kernel does not say it.
func firstThreadTime(pid int) time.Duration {
	stat, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/schedstat")
	ran, _, _ := strings.Cut(string(stat), " ")
	ns, _ := strconv.ParseInt(ran, 10, 64)
	return time.Duration(ns)
}

// work is what a guest does between two pauses.
type work struct {
	runs   time.Time     // since when it does, after the last one
	before time.Duration // that QEMU had taken of the processors by then
}

// goOn notes that the guest runs from now on.
func (w *work) goOn(pid int) { w.runs, w.before = time.Now(), processorTime(pid) }

// part is the part of its time that it has worked since; 1 if it is not known.
func (w *work) part(pid int) float64 {
	now, ran := processorTime(pid), time.Since(w.runs)
	if w.runs.IsZero() || now < 0 || w.before < 0 || ran <= 0 {
		return 1
	}
	return float64(max(now-w.before, 0)) / float64(ran)
}
