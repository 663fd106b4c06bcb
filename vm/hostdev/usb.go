package hostdev

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

const usbClassHub = "09"

// usbDevices lists the USB devices except hubs. Each location names its port.
func (h Host) usbDevices() (found []Device) {
	for _, dir := range h.glob("/sys/bus/usb/devices/*") {
		port := filepath.Base(dir)
		if !usbPortPattern.MatchString(port) || attribute(dir, "bDeviceClass") == usbClassHub {
			continue
		}
		found = append(found, Device{
			Location: Location{Type: USB, Address: attribute(dir, "idVendor") + ":" + attribute(dir, "idProduct"), Port: port},
			Paths:    []string{fmt.Sprintf("%s/dev/bus/usb/%03s/%03s", h.Root, attribute(dir, "busnum"), attribute(dir, "devnum"))},
			sysfsDir: resolve(dir),
		})
	}
	return found
}

// matchUSB reads a serial number only where it decides, because that read waits for a busy device.
func matchUSB(all []Device, l Location) []Device {
	return slices.DeleteFunc(slices.Clone(all), func(d Device) bool {
		return d.Location.Address != l.Address ||
			l.Port != "" && d.Location.Port != l.Port ||
			l.SerialNumber != "" && attribute(d.sysfsDir, "serial") != l.SerialNumber
	})
}

// uniqueUSBLocation returns the most general location that matches only d.
func uniqueUSBLocation(all []Device, d Device) Location {
	for _, number := range []string{"", attribute(d.sysfsDir, "serial")} {
		l := Location{Type: USB, Address: d.Location.Address, SerialNumber: number}
		if _, err := Parse(l.String()); err == nil && len(matchUSB(all, l)) == 1 {
			return l
		}
	}
	return d.Location
}

func (h Host) scanUSB() (found []Device) {
	all := h.usbDevices()
	for _, d := range all {
		manufacturer, product := attribute(d.sysfsDir, "manufacturer"), attribute(d.sysfsDir, "product")
		d.Description = strings.TrimSpace(fmt.Sprintf("%s %s (port %s)", manufacturer, product, d.Location.Port))
		d.Location, d.Problem = uniqueUSBLocation(all, d), h.hostUse(d.sysfsDir)
		found = append(found, d)
	}
	return found
}

func (h Host) findUSB(l Location) (Device, error) {
	all := h.usbDevices()
	switch found := matchUSB(all, l); len(found) {
	case 0:
		return Device{}, ErrAbsent
	case 1:
		found[0].Problem = h.hostUse(found[0].sysfsDir)
		return found[0], nil
	default:
		var ambiguous Device
		var choices []string
		for _, d := range found {
			ambiguous.Paths, choices = append(ambiguous.Paths, d.Paths...), append(choices, uniqueUSBLocation(all, d).String())
		}
		return ambiguous, fmt.Errorf("matches %d devices: use %s", len(found), strings.Join(choices, " or "))
	}
}
