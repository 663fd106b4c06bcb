package status

import (
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"vmctl/node/records"
)

// uptimeSeconds returns the time since a guest's boot. The age of its QEMU stands in if the record has no credible time.
func uptimeSeconds(record records.Guest, pid int) float64 {
	uptime := time.Since(record.BootedAt)
	if record.BootedAt.IsZero() || record.BootedAt.Before(record.Created) || uptime < 0 {
		return processAgeSeconds(pid)
	}
	return max(1, uptime.Truncate(time.Second).Seconds())
}

// processAgeSeconds returns for how long a process has existed, or 0 if it is gone. Setting the clock does not change it.
func processAgeSeconds(pid int) float64 {
	const ticksPerSecond = 100 // USER_HZ

	process, err := procfs.NewProc(pid)
	if err != nil {
		return 0
	}
	stat, err := process.Stat()
	if err != nil {
		return 0
	}

	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		return 0
	}
	return float64(max(1, now.Sec-int64(stat.Starttime/ticksPerSecond)))
}
