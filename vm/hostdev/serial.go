package hostdev

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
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
