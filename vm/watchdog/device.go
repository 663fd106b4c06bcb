package watchdog

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Device is an armed watchdog. Its methods are called by one goroutine.
type Device interface {
	Timeout() time.Duration
	// CanDisarm is false for one that resets the host once nobody feeds it, whatever
	// it is told.
	CanDisarm() bool
	Feed() error
	// Disarm closes it so that it does not fire. Without CanDisarm it is not called.
	Disarm() error
}

// device is the kernel's.
type device struct {
	file    *os.File
	timeout time.Duration
	magic   bool
}

// longestTimeout is the last timeout that is tried, in seconds.
const longestTimeout = 60

// Open arms the watchdog at path with the shortest timeout it takes.
func Open(path string) (Device, error) {
	file, err := os.OpenFile(path, os.O_WRONLY, 0) // this arms it
	if err != nil {
		return nil, fmt.Errorf("open the watchdog: %w", err)
	}
	fd := int(file.Fd())
	for seconds := 1; seconds <= longestTimeout; seconds++ {
		if err = unix.IoctlSetPointerInt(fd, unix.WDIOC_SETTIMEOUT, seconds); err == nil {
			break
		}
	}
	taken, getErr := unix.IoctlGetInt(fd, unix.WDIOC_GETTIMEOUT)
	if getErr != nil || taken <= 0 {
		d := &device{file: file}
		_ = d.Disarm()
		return nil, fmt.Errorf("open the watchdog: %s does not tell its timeout (%v, %v): is it a watchdog?", path, err, getErr)
	}
	return &device{file: file, timeout: time.Duration(taken) * time.Second, magic: !Look(path).NoWayOut}, nil
}

func (d *device) Timeout() time.Duration { return d.timeout }

func (d *device) CanDisarm() bool { return d.magic }

func (d *device) Feed() error {
	if err := unix.IoctlWatchdogKeepalive(int(d.file.Fd())); err != nil {
		return fmt.Errorf("feed the watchdog: %w", err)
	}
	return nil
}

func (d *device) Disarm() error {
	_, err := d.file.WriteString("V")
	if closeErr := d.file.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("disarm the watchdog: %w", err)
	}
	return nil
}

// Sight is what can be seen of a watchdog without arming it.
type Sight struct {
	Identity string // of the driver; empty: unknown
	Active   bool   // somebody has armed it
	NoWayOut bool   // once armed it cannot be disarmed
	// MinTimeout is a lower bound of its timeout. Only arming the device shows the exact one.
	MinTimeout time.Duration
}

// IntelTCO is the identity of the driver for the watchdog in Intel's chipsets.
const IntelTCO = "iTCO_wdt"

// minTimeout takes the sysfs attributes of a device. iTCO_wdt declares no minimum there but
// rejects fewer than four ticks, which is 3 s on most chipsets, 4 s on TCO v3 and 5 s on TCO v1.
func minTimeout(identity, declared string) time.Duration {
	seconds, _ := strconv.Atoi(declared) // older kernels lack the attribute
	if identity == IntelTCO {
		seconds = max(seconds, 3)
	}
	return time.Duration(max(seconds, 1)) * time.Second
}

// Look reads what sysfs says of the watchdog at path.
func Look(path string) Sight {
	s := Sight{MinTimeout: time.Second}
	var stat unix.Stat_t
	if unix.Stat(path, &stat) != nil || stat.Mode&unix.S_IFMT != unix.S_IFCHR {
		return s
	}
	dir := fmt.Sprintf("/sys/dev/char/%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev))
	if _, err := os.Stat(filepath.Join(dir, "identity")); err != nil {
		dir = "/sys/class/watchdog/watchdog0" // what /dev/watchdog stands for
	}
	read := func(name string) string {
		data, _ := os.ReadFile(filepath.Join(dir, name))
		return strings.TrimSpace(string(data))
	}
	s.MinTimeout = minTimeout(read("identity"), read("min_timeout"))
	s.Identity, s.Active, s.NoWayOut = read("identity"), read("state") == "active", read("nowayout") == "1"
	return s
}
