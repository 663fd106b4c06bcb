package boottime

import (
	"math"

	"golang.org/x/sys/unix"
)

// NowNS returns the time since boot in nanoseconds. A guard calls it at a lease's deadline, so it must
// not block or allocate.
func NowNS() int64 {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
		// The clock has existed since Linux 2.6.39, so the call cannot fail in practice. If it
		// does, return a time at which every lease has expired.
		return math.MaxInt64 - 1
	}
	return ts.Nano()
}
