package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/vm/hostdev"
)

// Device is a host device that is passed through to the guest. Each host maps Name to its own hardware.
type Device struct {
	// Name is empty for a port without a device, as in a clone.
	Name string `yaml:"name,omitempty" json:"name,omitempty" msgpack:"name,omitempty"`
	// Type selects the guest's port. vmctl copies it from the mapping.
	Type hostdev.Type `yaml:"type,omitempty" json:"type,omitempty" msgpack:"type,omitempty"`
	// Required keeps the guest from starting on, or failing over to, a host that lacks the device.
	Required bool `yaml:"required,omitempty" json:"required,omitempty" msgpack:"required,omitempty"`
}

const (
	usbPorts    = 8
	maxPCICards = 4
)

// serialIRQs are the interrupts of COM2 to COM4. ISA interrupts cannot be shared, so COM3 and COM4 take
// those of the absent parallel port and floppy controller.
var serialIRQs = []int{3, 7, 6}

// DevicesOfType returns the guest's devices of one type, in the order of their ports.
func (s Spec) DevicesOfType(t hostdev.Type) []Device {
	return slices.DeleteFunc(slices.Clone(s.Devices), func(d Device) bool { return d.Type != t })
}

// HasDevice reports whether the guest has a port for a host device of the type.
func (s Spec) HasDevice(t hostdev.Type) bool { return len(s.DevicesOfType(t)) > 0 }

// EmptyPorts returns device entries that give a guest the same serial ports and USB controller as s, and
// no host device.
func (s Spec) EmptyPorts() (ports []Device) {
	for range s.DevicesOfType(hostdev.Serial) {
		ports = append(ports, Device{Type: hostdev.Serial})
	}
	if s.HasDevice(hostdev.USB) {
		ports = append(ports, Device{Type: hostdev.USB})
	}
	return ports
}

// DeviceHardware reduces the devices to what cannot change while the guest runs.
func (s Spec) DeviceHardware() []Device {
	hardware := s.EmptyPorts()
	for _, card := range s.DevicesOfType(hostdev.PCI) {
		hardware = append(hardware, Device{Name: card.Name, Type: hostdev.PCI})
	}
	return hardware
}

// WithPortsOf adds empty ports until s has the serial ports and the USB controller of other.
func (s Spec) WithPortsOf(other Spec) Spec {
	for _, port := range other.EmptyPorts() {
		if len(s.DevicesOfType(port.Type)) < len(Spec{Devices: other.EmptyPorts()}.DevicesOfType(port.Type)) {
			s.Devices = append(slices.Clip(s.Devices), port)
		}
	}
	return s
}

// WithEmptyPortsFilled moves each device that old does not have into an earlier empty port of its type.
func (s Spec) WithEmptyPortsFilled(old Spec) Spec {
	devices := s.Devices
	s.Devices = nil
	for _, d := range devices {
		isNew := d.Name != "" && !slices.ContainsFunc(old.Devices, func(o Device) bool { return o.Name == d.Name })
		if port := slices.Index(s.Devices, Device{Type: d.Type}); isNew && port >= 0 {
			s.Devices[port] = d
		} else {
			s.Devices = append(s.Devices, d)
		}
	}
	return s
}

// WhyPCIRulesOutMemoryCapture explains why a guest with a PCI card has no checkpoints, live migration or
// snapshots with memory.
const WhyPCIRulesOutMemoryCapture = "the state of a PCI card cannot be saved, and its DMA bypasses dirty page tracking"

func (s Spec) checkDevices(f *problemList) {
	limits := map[hostdev.Type]int{hostdev.Serial: len(serialIRQs), hostdev.USB: usbPorts, hostdev.PCI: maxPCICards}
	counts, seen := map[hostdev.Type]int{}, map[string]bool{}
	for _, d := range s.Devices {
		switch counts[d.Type]++; {
		case d.Name == "" && (d.Required || d.Type == "" || d.Type == hostdev.PCI):
			f.add("devices: an entry has no name")
		case limits[d.Type] == 0:
			f.add("device %q: type %q: use serial, usb or pci", d.Name, d.Type)
		case counts[d.Type] == limits[d.Type]+1:
			f.add("devices: a guest can have at most %d of type %s", limits[d.Type], d.Type)
		case d.Name != "" && seen[d.Name]:
			f.add("device %q is listed twice", d.Name)
		}
		seen[d.Name] = true
	}
	if !s.HasDevice(hostdev.PCI) {
		return
	}
	if s.Protection.ResumesOnFailover() {
		f.add("protection %s: %s; use protection restart or none", s.Protection.Level, WhyPCIRulesOutMemoryCapture)
	}
	if s.Restart.OnCrash == OnCrashRestoreSnapshot {
		f.add("restart on_crash snapshot: %s; use restart", WhyPCIRulesOutMemoryCapture)
	}
	if s.Isolation != OnLeaseExpiryKill {
		f.add("isolation %s: a PCI card keeps working while its guest is frozen; use isolation stop", s.Isolation)
	}
	if s.MaxMemory != 0 {
		f.add("max_memory: a PCI card pins all guest memory, so the balloon cannot work; set it to 0")
	}
}

// passthroughArguments returns the QEMU arguments of the ports for host devices. Serial and USB ports start
// with placeholders, which only a DeviceAttacher replaces. A standby therefore cannot open a device.
func passthroughArguments(s Spec, o StartOptions) (line []string) {
	for i := range min(len(s.DevicesOfType(hostdev.Serial)), len(serialIRQs)) {
		// The null backend cannot be polled, so a UART that was saved with a byte to retry would stall forever.
		line = append(line, "-chardev", "file,id="+serialChardevID(i)+",path=/dev/null",
			"-device", fmt.Sprintf("isa-serial,index=%d,irq=%d,chardev=%s", i+1, serialIRQs[i], serialChardevID(i)))
	}
	if s.HasDevice(hostdev.USB) {
		line = append(line, "-device", rootBusDevice("qemu-xhci", usbController, slotHostUSB)+fmt.Sprintf(",p2=%d,p3=%d", usbPorts, usbPorts))
		for i := range usbPorts {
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
func (p Platform) FindDevice(guestUUID string, d Device) (hostdev.Device, error) {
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
func (p Platform) bindCards(ctx context.Context, s Spec) (map[string]hostdev.Device, error) {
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
