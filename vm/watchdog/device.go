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

// Device is an armed watchdog. It is not safe for concurrent use.
type Device interface {
	Timeout() time.Duration
	// CanDisarm returns false for a nowayout device, which always resets the host when feeding
	// stops.
	CanDisarm() bool
	Feed() error
	// Disarm closes the device so that it does not fire. It is called only if CanDisarm returns
	// true.
	Disarm() error
}

// kernelDevice is a Linux watchdog device.
type kernelDevice struct {
	file      *os.File
	timeout   time.Duration
	canDisarm bool
}

// maxTimeoutSeconds is the longest timeout that OpenAndArm tries.
const maxTimeoutSeconds = 60

// OpenAndArm arms the watchdog at path with the shortest timeout that the device accepts.
func OpenAndArm(path string) (Device, error) {
	file, err := os.OpenFile(path, os.O_WRONLY, 0) // opening arms the device
	if err != nil {
		return nil, fmt.Errorf("open the watchdog: %w", err)
	}
	fd := int(file.Fd())
	for seconds := 1; seconds <= maxTimeoutSeconds; seconds++ {
		if err = unix.IoctlSetPointerInt(fd, unix.WDIOC_SETTIMEOUT, seconds); err == nil {
			break
		}
	}
	accepted, getErr := unix.IoctlGetInt(fd, unix.WDIOC_GETTIMEOUT)
	if getErr != nil || accepted <= 0 {
		d := &kernelDevice{file: file}
		_ = d.Disarm()
		return nil, fmt.Errorf("open the watchdog: %s does not report its timeout (%v, %v): is it a watchdog?", path, err, getErr)
	}
	return &kernelDevice{file: file, timeout: time.Duration(accepted) * time.Second, canDisarm: !InspectDevice(path).NoWayOut}, nil
}

func (d *kernelDevice) Timeout() time.Duration { return d.timeout }

func (d *kernelDevice) CanDisarm() bool { return d.canDisarm }

func (d *kernelDevice) Feed() error {
	if err := unix.IoctlWatchdogKeepalive(int(d.file.Fd())); err != nil {
		return fmt.Errorf("feed the watchdog: %w", err)
	}
	return nil
}

func (d *kernelDevice) Disarm() error {
	_, err := d.file.WriteString("V")
	if closeErr := d.file.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("disarm the watchdog: %w", err)
	}
	return nil
}

// DeviceInfo holds the properties of a watchdog that can be read without arming it.
type DeviceInfo struct {
	Identity string // the driver's identity; empty if unknown
	Active   bool   // the device is armed
	NoWayOut bool   // the device cannot be disarmed once armed
	// MinTimeout is a lower bound for the timeout. The exact minimum is known only after arming the
	// device.
	MinTimeout time.Duration
}

// IntelTCO is the identity of the driver for the watchdog in Intel's chipsets.
const IntelTCO = "iTCO_wdt"

// minTimeout returns the shortest timeout according to a device's sysfs attributes. iTCO_wdt
// declares no minimum there but rejects fewer than four ticks, which is 3 s on most chipsets, 4 s
// on TCO v3 and 5 s on TCO v1.
func minTimeout(identity, declared string) time.Duration {
	seconds, _ := strconv.Atoi(declared) // older kernels lack the attribute
	if identity == IntelTCO {
		seconds = max(seconds, 3)
	}
	return time.Duration(max(seconds, 1)) * time.Second
}

// InspectDevice reads the sysfs attributes of the watchdog at path.
func InspectDevice(path string) DeviceInfo {
	s := DeviceInfo{MinTimeout: time.Second}
	var stat unix.Stat_t
	if unix.Stat(path, &stat) != nil || stat.Mode&unix.S_IFMT != unix.S_IFCHR {
		return s
	}
	dir := fmt.Sprintf("/sys/dev/char/%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev))
	if _, err := os.Stat(filepath.Join(dir, "identity")); err != nil {
		dir = "/sys/class/watchdog/watchdog0" // /dev/watchdog is an alias for watchdog0
	}
	read := func(name string) string {
		data, _ := os.ReadFile(filepath.Join(dir, name))
		return strings.TrimSpace(string(data))
	}
	s.MinTimeout = minTimeout(read("identity"), read("min_timeout"))
	s.Identity, s.Active, s.NoWayOut = read("identity"), read("state") == "active", read("nowayout") == "1"
	return s
}
