package boottime

import (
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// Boot is one boot of a host: its ID, and the clock that began with it. The zero value is the current boot of this host.
type Boot struct{ simulated *simulatedBoot }

type simulatedBoot struct {
	id    string
	began time.Time
}

// Simulate returns a boot that began some time ago. Its clock follows package time, and thus the clock of a synctest bubble.
func Simulate(id string, uptime time.Duration) Boot {
	return Boot{&simulatedBoot{id: id, began: time.Now().Add(-uptime)}}
}

// NowNS returns the time since the boot in nanoseconds.
func (b Boot) NowNS() int64 {
	if b.simulated != nil {
		return int64(time.Since(b.simulated.began))
	}
	return NowNS()
}

// Uptime is like NowNS.
func (b Boot) Uptime() time.Duration { return time.Duration(b.NowNS()) }

var kernelBootID atomic.Pointer[string]

// ID returns the unique ID of the boot, or "" if it is unavailable.
func (b Boot) ID() string {
	if b.simulated != nil {
		return b.simulated.id
	}
	if id := kernelBootID.Load(); id != nil {
		return *id
	}

	data, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}

	id := strings.TrimSpace(string(data))
	kernelBootID.Store(&id)
	return id
}
