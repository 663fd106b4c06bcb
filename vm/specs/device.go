package specs

import "slices"

// Device is a host device that is passed through to the guest. Each host maps Name to its own hardware.
type Device struct {
	// Name is empty for a port without a device, as in a clone.
	Name string `yaml:"name,omitempty" json:"name,omitempty" msgpack:"name,omitempty"`
	// Type selects the guest's port. vmctl copies it from the mapping.
	Type DeviceType `yaml:"type,omitempty" json:"type,omitempty" msgpack:"type,omitempty"`
	// Required keeps the guest from starting on, or failing over to, a host that lacks the device.
	Required bool `yaml:"required,omitempty" json:"required,omitempty" msgpack:"required,omitempty"`
}

// DeviceType is the kind of host device that a guest sees.
type DeviceType string

// Values of Device.Type. A serial server appears in the guest as a serial port.
const (
	SerialDevice DeviceType = "serial"
	USBDevice    DeviceType = "usb"
	PCIDevice    DeviceType = "pci"
)

// Limits of the host devices of one guest.
const (
	maxSerialPorts = 3 // COM2 to COM4
	USBPorts       = 8
	maxPCICards    = 4
)

// DevicesOfType returns the guest's devices of one type, in the order of their ports.
func (s Spec) DevicesOfType(t DeviceType) []Device {
	return slices.DeleteFunc(slices.Clone(s.Devices), func(d Device) bool { return d.Type != t })
}

// HasDevice reports whether the guest has a port for a host device of the type.
func (s Spec) HasDevice(t DeviceType) bool { return len(s.DevicesOfType(t)) > 0 }

// EmptyPorts returns device entries that give a guest the same serial ports and USB controller as s, and
// no host device.
func (s Spec) EmptyPorts() (ports []Device) {
	for range s.DevicesOfType(SerialDevice) {
		ports = append(ports, Device{Type: SerialDevice})
	}
	if s.HasDevice(USBDevice) {
		ports = append(ports, Device{Type: USBDevice})
	}
	return ports
}

// DeviceHardware reduces the devices to what cannot change while the guest runs.
func (s Spec) DeviceHardware() []Device {
	hardware := s.EmptyPorts()
	for _, card := range s.DevicesOfType(PCIDevice) {
		hardware = append(hardware, Device{Name: card.Name, Type: PCIDevice})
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

func (s Spec) checkDevices(f *Problems) {
	limits := map[DeviceType]int{SerialDevice: maxSerialPorts, USBDevice: USBPorts, PCIDevice: maxPCICards}
	counts, seen := map[DeviceType]int{}, map[string]bool{}
	for _, d := range s.Devices {
		switch counts[d.Type]++; {
		case d.Name == "" && (d.Required || d.Type == "" || d.Type == PCIDevice):
			f.Add("devices: an entry has no name")
		case limits[d.Type] == 0:
			f.Add("device %q: type %q: use serial, usb or pci", d.Name, d.Type)
		case counts[d.Type] == limits[d.Type]+1:
			f.Add("devices: a guest can have at most %d of type %s", limits[d.Type], d.Type)
		case d.Name != "" && seen[d.Name]:
			f.Add("device %q is listed twice", d.Name)
		}
		seen[d.Name] = true
	}
	if !s.HasDevice(PCIDevice) {
		return
	}
	if s.Protection.ResumesOnFailover() {
		f.AddAt("protection.level", "protection %s: %s; use protection restart or none", s.Protection.Level, WhyPCIRulesOutMemoryCapture)
	}
	if s.Restart.OnCrash == OnCrashRestoreSnapshot {
		f.Add("restart on_crash snapshot: %s; use restart", WhyPCIRulesOutMemoryCapture)
	}
	if s.Isolation != OnLeaseExpiryKill {
		f.Add("isolation %s: a PCI card keeps working while its guest is frozen; use isolation stop", s.Isolation)
	}
	if s.MaxMemory != 0 {
		f.AddAt("max_memory", "max_memory: a PCI card pins all guest memory, so the balloon cannot work; set it to 0")
	}
}
