package hostdev

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/disk"
)

// ErrAbsent means that a device is not plugged in.
var ErrAbsent = errors.New("is not plugged in")

// Host gives access to a host's devices. The zero value is this host.
type Host struct {
	Root string // directory that holds sys and dev; for tests
}

// Device is a device that is plugged into the host.
type Device struct {
	Location    Location
	Description string
	// Paths identifies the device, however a location spells it: the device node, the address of a serial
	// server, or the sysfs directories of a card's functions. A replugged USB device has a new node.
	Paths   []string
	Problem string // why the device cannot be passed through

	sysfsDir string
}

// Overlaps reports whether two devices are the same hardware, or one is a part of the other.
func (d Device) Overlaps(other Device) bool {
	nested := d.sysfsDir != "" && other.sysfsDir != "" &&
		(strings.HasPrefix(d.sysfsDir, other.sysfsDir+"/") || strings.HasPrefix(other.sysfsDir, d.sysfsDir+"/"))
	return nested || slices.ContainsFunc(d.Paths, func(path string) bool { return slices.Contains(other.Paths, path) })
}

// Scan lists the serial ports, USB devices and PCI functions of the host.
func (h Host) Scan() []Device { return slices.Concat(h.scanSerial(), h.scanUSB(), h.scanPCI()) }

// Find returns the device at a location, or why a guest cannot have it. A serial server always counts as
// present, because a test connection could displace the guest's.
func (h Host) Find(l Location) (d Device, err error) {
	switch {
	case l.TCP:
		d.Paths = []string{l.Address}
	case l.Type == Serial:
		d, err = h.findSerial(l)
	case l.Type == USB:
		d, err = h.findUSB(l)
	default:
		d, err = h.findPCI(l)
	}
	if d.Location = l; err != nil {
		return d, fmt.Errorf("%v %w", l, err)
	}
	if d.Problem != "" {
		return d, fmt.Errorf("%v cannot be passed through: %s", l, d.Problem)
	}
	return d, nil
}

const dialTimeout = 2 * time.Second

// Open opens a serial port or a USB device, or connects to a serial server.
func (d Device) Open(ctx context.Context) (*os.File, error) {
	if !d.Location.TCP {
		return os.OpenFile(d.Paths[0], os.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK, 0)
	}
	dialer := net.Dialer{Timeout: dialTimeout, KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 2 * time.Second, Count: 5}}
	conn, err := dialer.DialContext(ctx, "tcp", d.Location.Address)
	if err != nil {
		return nil, fmt.Errorf("the serial server does not answer: %w", err)
	}
	defer conn.Close()
	return conn.(*net.TCPConn).File()
}

// control calls f with the descriptor. Unlike File.Fd, it leaves the descriptor non-blocking, which QEMU
// relies on.
func control(file *os.File, f func(fd int) error) (err error) {
	raw, rawErr := file.SyscallConn()
	if rawErr == nil {
		rawErr = raw.Control(func(fd uintptr) { err = f(int(fd)) })
	}
	return errors.Join(rawErr, err)
}

// Lock reserves an open device until its last descriptor is closed, also the one passed to QEMU.
func Lock(file *os.File) error {
	if control(file, func(fd int) error { return unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB) }) != nil {
		return fmt.Errorf("another guest or program has locked %s", file.Name())
	}
	return nil
}

// Unlock ends the reservation, even if QEMU still has a descriptor.
func Unlock(file *os.File) {
	_ = control(file, func(fd int) error { return unix.Flock(fd, unix.LOCK_UN) })
}

// maxRetransmits is reached after about 13 s on a LAN.
const maxRetransmits = 6

// HasHungUp reports whether an open serial port was unplugged, or a serial server has disconnected.
func HasHungUp(file *os.File) (hungUp bool) {
	_ = control(file, func(fd int) error {
		ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}, 0)
		// Keepalive probes pause while data is unacknowledged. TCP_USER_TIMEOUT would also drop a printer that is out of paper.
		tcp, notTCP := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		hungUp = ready > 0 || notTCP == nil && tcp.Retransmits >= maxRetransmits
		return err
	})
	return hungUp
}

// Disconnect ends the connection to a serial server, also for QEMU. It does nothing to other devices.
func Disconnect(file *os.File) {
	_ = control(file, func(fd int) error { return unix.Shutdown(fd, unix.SHUT_RDWR) })
}

func (h Host) glob(pattern string) []string {
	paths, _ := filepath.Glob(h.Root + pattern)
	return paths
}

func attribute(dir, name string) string {
	data, _ := os.ReadFile(filepath.Join(dir, name))
	return strings.TrimSpace(string(data))
}

// linkName returns the last element of a symlink's target, or "" if there is no such link.
func linkName(dir, name string) string {
	target, _ := os.Readlink(filepath.Join(dir, name))
	return target[strings.LastIndex(target, "/")+1:]
}

func resolve(path string) string {
	resolved, _ := filepath.EvalSymlinks(path)
	return resolved
}

// hostUse describes how the host uses a NIC, disk or tty below a sysfs directory, or returns "". Taking such a
// device away could cut the host off or corrupt a file system.
func (h Host) hostUse(dir string) (use string) {
	_ = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.Name() != "subsystem" {
			return nil
		}
		device := filepath.Dir(path)
		switch name := filepath.Base(device); linkName(device, "subsystem") {
		case "net":
			if flags, _ := strconv.ParseUint(attribute(device, "flags"), 0, 32); flags&unix.IFF_UP != 0 || linkName(device, "master") != "" {
				use = "the host uses its NIC " + name
			}
		case "tty":
			if slices.Contains(strings.Fields(attribute(h.Root+"/sys/class/tty/console", "active")), name) {
				use = "the host uses its port " + name + " as a console"
			}
		case "block":
			// The node of a multipath NVMe namespace, such as nvme0c0n1, is named without the controller.
			var subsystem, controller, namespace int
			if n, _ := fmt.Sscanf(name, "nvme%dc%dn%d", &subsystem, &controller, &namespace); n == 3 {
				name = fmt.Sprintf("nvme%dn%d", subsystem, namespace)
			}
			if attribute(device, "size") != "0" && attribute(device, "partition") == "" && disk.CheckDeviceUnused(h.Root+"/dev/"+name) != nil {
				use = "the host uses its disk " + name
			}
		}
		if use != "" {
			return fs.SkipAll
		}
		return nil
	})
	return use
}
