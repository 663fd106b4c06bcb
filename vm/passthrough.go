package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// serialIRQs are the interrupts of COM2 to COM4. ISA interrupts cannot be shared, so COM3 and COM4 take
// those of the absent parallel port and floppy controller.
var serialIRQs = []int{3, 7, 6}

// passthroughArguments returns the QEMU arguments of the ports for host devices. Serial and USB ports start
// with placeholders, which only a DeviceAttacher replaces. A standby therefore cannot open a device.
func passthroughArguments(s specs.Spec, o StartOptions) (line []string) {
	for i := range min(len(s.DevicesOfType(hostdev.Serial)), len(serialIRQs)) {
		// The null backend cannot be polled, so a UART that was saved with a byte to retry would stall forever.
		line = append(line, "-chardev", "file,id="+serialChardevID(i)+",path=/dev/null",
			"-device", fmt.Sprintf("isa-serial,index=%d,irq=%d,chardev=%s", i+1, serialIRQs[i], serialChardevID(i)))
	}
	if s.HasDevice(hostdev.USB) {
		line = append(line, "-device", rootBusDevice("qemu-xhci", usbController, slotHostUSB)+fmt.Sprintf(",p2=%d,p3=%d", specs.USBPorts, specs.USBPorts))
		for i := range specs.USBPorts {
			line = append(line, "-device", fmt.Sprintf("usb-host,id=%s,bus=%s.0,port=%d,hostport=%s", usbDeviceID(i, usbInitial), usbController, i+1, noHostPort))
		}
	}
	for i, card := range s.DevicesOfType(hostdev.PCI) {
		port := "card-" + card.Name
		line = append(line, "-device", fmt.Sprintf("pcie-root-port,id=%s,bus=pcie.0,addr=0x%x.%d,multifunction=on,chassis=%d,hotplug=off", escapeOption(port), slotCards, i, 0x10+i))
		for function, dir := range o.Cards[card.Name].Paths {
			line = append(line, "-device", fmt.Sprintf("vfio-pci,sysfsdev=%s,bus=%s,addr=0.%d,multifunction=on", escapeOption(dir), escapeOption(port), function))
		}
	}
	return line
}

// FindDevice returns this host's hardware for a guest's device, without opening it.
func (p Platform) FindDevice(guestUUID string, d specs.Device) (hostdev.Device, error) {
	if p.LocateDevice == nil {
		return hostdev.Device{}, errors.New("no devices are mapped")
	}
	location, err := p.LocateDevice(guestUUID, d.Name)
	if err != nil {
		return hostdev.Device{}, err
	}
	if location.Type != d.Type {
		return hostdev.Device{}, fmt.Errorf("it is mapped to %v, but the guest has a %s port for it", location, d.Type)
	}
	return p.HostDevices.Find(location)
}

// bindCards prepares the guest's PCI cards for QEMU. The slot of an unusable optional card stays empty.
func (p Platform) bindCards(ctx context.Context, s specs.Spec) (map[string]hostdev.Device, error) {
	cards := map[string]hostdev.Device{}
	for _, d := range s.DevicesOfType(hostdev.PCI) {
		card, err := p.FindDevice(s.UUID, d)
		if err == nil {
			err = p.HostDevices.BindVFIO(ctx, card)
		}
		switch {
		case err == nil:
			cards[d.Name] = card
		case d.Required:
			return nil, fmt.Errorf("%w: device %s: %w", ErrMissingPrerequisite, d.Name, err)
		default:
			p.Log.Warn("the guest starts without an optional PCI card", "vm", s.Name, "device", d.Name, "reason", err)
		}
	}
	return cards, nil
}

// HostUSBControllerState returns the section of a device state that belongs to the controller for host USB
// devices, or nil. The section changes whenever that controller reports a completed transfer.
func HostUSBControllerState(deviceState []byte) []byte {
	const idSize, sectionFooter = 4, 0x7e
	name := fmt.Sprintf("0000:00:%02x.0/xhci", slotHostUSB)
	start := bytes.Index(deviceState, append([]byte{byte(len(name))}, name...))
	if start < idSize {
		return nil
	}
	section, _, _ := bytes.Cut(deviceState[start:], append([]byte{sectionFooter}, deviceState[start-idSize:start]...))
	return section
}
