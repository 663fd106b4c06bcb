package hostdev

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

const ptyMajor = 136

func (h Host) scanSerial() (found []Device) {
	stable := map[string]string{} // the number of a ttyUSB changes with the order of plugging
	for _, link := range append(h.glob("/dev/serial/by-path/*"), h.glob("/dev/serial/by-id/*")...) {
		stable[resolve(link)] = link
	}
	for _, dir := range h.glob("/sys/class/tty/*") {
		if !isSerialPort(dir) {
			continue
		}
		d := h.serialPort(dir, h.Root+"/dev/"+filepath.Base(dir))
		if link := stable[d.Paths[0]]; link != "" {
			d.Location.Address = link
		}
		found = append(found, d)
	}
	return found
}

// isSerialPort reports whether a tty has hardware. The 8250 driver also registers ports without a UART,
// with type 0.
func isSerialPort(sysfsDir string) bool {
	return linkName(sysfsDir, "device") != "" && attribute(sysfsDir, "type") != "0"
}

func (h Host) serialPort(sysfsDir, node string) Device {
	d := Device{Location: Location{Type: Serial, Address: node}, Paths: []string{node}, sysfsDir: resolve(sysfsDir)}
	name := filepath.Base(d.sysfsDir)
	d.Description = "serial port " + name
	if slices.Contains(strings.Fields(attribute(h.Root+"/sys/class/tty/console", "active")), name) {
		d.Problem = "it is the host's console"
	}
	return d
}

// findSerial decides by metadata, because opening another character device can have effects, such as
// arming a watchdog.
func (h Host) findSerial(l Location) (Device, error) {
	var stat unix.Stat_t
	node := resolve(l.Address)
	if unix.Stat(node, &stat) != nil {
		return Device{}, ErrAbsent
	}
	major, minor := unix.Major(stat.Rdev), unix.Minor(stat.Rdev)
	switch dir := fmt.Sprintf("%s/sys/dev/char/%d:%d", h.Root, major, minor); {
	case stat.Mode&unix.S_IFMT != unix.S_IFCHR:
	case major == ptyMajor:
		return Device{Paths: []string{node}, Description: "pseudo-terminal"}, nil
	case linkName(dir, "subsystem") == "tty" && isSerialPort(dir):
		return h.serialPort(dir, node), nil
	}
	return Device{}, errors.New("is not a serial port")
}

// LockSerial is like Lock, and also sets raw mode. A tty starts with echo, so until QEMU sets raw mode, the host
// would send the device's input back to it. LockSerial discards what was received and echoed so far.
func LockSerial(file *os.File) error {
	if err := Lock(file); err != nil {
		return err
	}
	return control(file, func(fd int) error {
		if _, err := term.MakeRaw(fd); err != nil {
			return fmt.Errorf("set %s to raw mode: %w", file.Name(), err)
		}
		return unix.IoctlSetInt(fd, unix.TCFLSH, unix.TCIOFLUSH)
	})
}

// Adopt duplicates the descriptor through which a process uses a serial port or server. It returns nil if the
// process has none.
func (d Device) Adopt(ctx context.Context, pid int) *os.File {
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(pidfd)
	node, _ := os.Stat(d.Paths[0])
	dir := fmt.Sprintf("/proc/%d/fd/", pid)
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		// Other descriptors are not even examined, because stat blocks on a disk whose NFS server is away.
		target, _ := os.Readlink(dir + entry.Name())
		if d.Location.TCP && !strings.HasPrefix(target, "socket:") || !d.Location.TCP && filepath.Base(target) != filepath.Base(resolve(d.Paths[0])) {
			continue
		}
		number, _ := strconv.Atoi(entry.Name())
		fd, err := unix.PidfdGetfd(pidfd, number, 0)
		if err != nil {
			continue
		}
		file := os.NewFile(uintptr(fd), d.Paths[0])
		if info, _ := file.Stat(); os.SameFile(info, node) || d.Location.TCP && isConnectedTo(ctx, fd, d.Location.Address) {
			return file
		}
		file.Close()
	}
	return nil
}

func isConnectedTo(ctx context.Context, fd int, address string) bool {
	var ip netip.Addr
	var port int
	switch peer, _ := unix.Getpeername(fd); peer := peer.(type) {
	case *unix.SockaddrInet4:
		ip, port = netip.AddrFrom4(peer.Addr), peer.Port
	case *unix.SockaddrInet6:
		ip, port = netip.AddrFrom16(peer.Addr), peer.Port
	}
	host, wantedPort, _ := net.SplitHostPort(address)
	if strconv.Itoa(port) != wantedPort {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	return slices.ContainsFunc(addresses, func(a netip.Addr) bool { return a.Unmap().WithZone("") == ip.Unmap() })
}
