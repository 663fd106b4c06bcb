package hostdev

import (
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"vmctl/vm/specs"
)

// Type is the kind of device that a guest sees.
type Type = specs.DeviceType

// A serial server appears in the guest as a serial port.
const (
	Serial = specs.SerialDevice
	USB    = specs.USBDevice
	PCI    = specs.PCIDevice
)

// Location says where one host finds a device.
type Location struct {
	Type Type
	// Address is a path or HOST:PORT for Serial, VID:PID for USB, and a PCI address. A PCI address without a
	// function stands for all functions of the card.
	Address string
	TCP     bool // Address is a serial server
	// SerialNumber and Port tell identical USB devices apart.
	SerialNumber, Port string
}

const maxLocationLength = 512

var (
	usbIDPattern   = regexp.MustCompile(`^[0-9a-f]{4}:[0-9a-f]{4}$`)
	usbPortPattern = regexp.MustCompile(`^\d+-\d+(\.\d+)*$`)
	pciPattern     = regexp.MustCompile(`^([0-9a-f]{4,5}:)?[0-9a-f]{2}:[01][0-9a-f](\.[0-7])?$`)
)

// Parse parses a location in the syntax of `vmctl device add`.
func Parse(text string) (Location, error) {
	if len(text) > maxLocationLength || strings.ContainsFunc(text, unicode.IsControl) {
		return Location{}, fmt.Errorf("a device location is one line of at most %d bytes", maxLocationLength)
	}
	l, err := parse(strings.TrimSpace(text))
	if err != nil {
		return Location{}, fmt.Errorf("device location %q: %w", text, err)
	}
	return l, nil
}

func parse(text string) (Location, error) {
	switch scheme, address, _ := strings.Cut(text, ":"); strings.ToLower(scheme) {
	case "serial":
		if !filepath.IsAbs(address) {
			return Location{}, errors.New("use an absolute path, such as serial:/dev/ttyS0")
		}
		return Location{Type: Serial, Address: address}, nil
	case "tcp":
		host, port, err := net.SplitHostPort(address)
		if number, portErr := strconv.ParseUint(port, 10, 16); err != nil || portErr != nil || host == "" || number == 0 {
			return Location{}, errors.New("use tcp:HOST:PORT, such as tcp:192.168.1.60:4001")
		}
		return Location{Type: Serial, Address: address, TCP: true}, nil
	case "usb":
		id, selector, hasSelector := strings.Cut(address, ",")
		l := Location{Type: USB, Address: strings.ReplaceAll(strings.ToLower(id), "0x", "")}
		switch key, value, _ := strings.Cut(selector, "="); {
		case !usbIDPattern.MatchString(l.Address):
			return l, errors.New("use usb:VID:PID with four hexadecimal digits each, such as usb:04b8:0202")
		case key == "serial" && value != "":
			l.SerialNumber = value
		case key == "port" && usbPortPattern.MatchString(value):
			l.Port = value
		case hasSelector:
			return l, errors.New("after the IDs, use either serial=NUMBER or port=BUS-PORT, such as port=1-2")
		}
		return l, nil
	case "pci":
		match := pciPattern.FindStringSubmatch(strings.ToLower(address))
		if match == nil {
			return Location{}, errors.New("use a PCI address, such as pci:0000:01:00.0, or pci:0000:01:00 for all functions")
		}
		if match[1] == "" {
			match[0] = "0000:" + match[0]
		}
		return Location{Type: PCI, Address: match[0]}, nil
	}
	return Location{}, errors.New("use serial:PATH, tcp:HOST:PORT, usb:VID:PID or pci:ADDRESS")
}

// String returns the canonical form of the location, which Parse accepts.
func (l Location) String() string {
	switch {
	case l.TCP:
		return "tcp:" + l.Address
	case l.SerialNumber != "":
		return "usb:" + l.Address + ",serial=" + l.SerialNumber
	case l.Port != "":
		return "usb:" + l.Address + ",port=" + l.Port
	}
	return string(l.Type) + ":" + l.Address
}
