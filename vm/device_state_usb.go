package vm

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"vmctl/vm/specs"
)

// The section of a usb-host; see vmstate_usb_device in QEMU.
const (
	usbHostVersion   = 1
	usbDeviceSize    = 29
	atUSBDeviceState = 1
)

// An xHCI's section ends in its ports, slots, interrupters and operational registers; see vmstate_xhci in QEMU.
const (
	xhciPortsSize        = 4 * 2 * specs.USBPorts // a status for the USB 3 half and the USB 2 half of each
	xhciSlotsSize        = 2 * 64
	xhciInterrupters     = 16
	xhciInterrupterSize  = 47
	xhciOperationalSize  = 57
	xhciTRBSize          = 16
	xhciEventHandlerBusy = 1 << 3 // a flag in the low bits of the dequeue pointer

	// Offsets in an interrupter.
	atDequeueLow     = 20
	atDequeueHigh    = 24
	atEventRingStart = 30
	atEventRingSize  = 38
)

// withIdleUSBInterrupters returns a copy of a device state in which the controller for host USB devices interrupts the guest
// at its next event. An xHCI stays silent until the guest has handled its last interrupt, and under KVM a state can lack
// that interrupt: QEMU reads the local APICs only once in a pause, whereas transfers complete throughout it.
func withIdleUSBInterrupters(state []byte) []byte {
	state = bytes.Clone(state)
	section := HostUSBControllerState(state)
	end := len(section) - xhciOperationalSize
	start := end - xhciInterrupters*xhciInterrupterSize
	if start < 0 {
		return state
	}

	for at := start; at < end; at += xhciInterrupterSize {
		interrupter := section[at : at+xhciInterrupterSize]
		if pointsIntoEventRing(interrupter) {
			low := binary.BigEndian.Uint32(interrupter[atDequeueLow:])
			binary.BigEndian.PutUint32(interrupter[atDequeueLow:], low&^xhciEventHandlerBusy)
		}
	}
	return state
}

// pointsIntoEventRing is false for an unused interrupter, and in a section of another form.
func pointsIntoEventRing(interrupter []byte) bool {
	low := binary.BigEndian.Uint32(interrupter[atDequeueLow:])
	high := binary.BigEndian.Uint32(interrupter[atDequeueHigh:])
	dequeue := uint64(high)<<32 | uint64(low)
	ringStart := binary.BigEndian.Uint64(interrupter[atEventRingStart:])
	ringSize := xhciTRBSize * uint64(binary.BigEndian.Uint32(interrupter[atEventRingSize:]))
	return dequeue >= ringStart && dequeue-ringStart < ringSize
}

// withUSBUnplugsAtLoad returns a copy of QEMU's part of a device state in which every port for host USB devices is occupied, so
// that QEMU unplugs each while it loads the state. Only an unplug separates a port from the slot of its former device, which the
// guest may not have freed yet. QEMU aborts if a transfer for that slot reaches the port's next device.
func withUSBUnplugsAtLoad(state []byte) []byte {
	const usbStateAttached = 1
	sections, isWhole := bytes.CutSuffix(state, []byte{streamEnd})
	if !isWhole || HostUSBControllerState(state) == nil {
		return state
	}

	// The sections come last, because the APIC of a hot-plugged vCPU would overwrite the interrupt of an earlier unplug.
	var occupied []byte
	for port := range specs.USBPorts {
		name := fmt.Sprintf("0000:00:%02x.0/%d/usb-host", slotHostUSB, port+1)
		sections = withoutSection(sections, name)
		device := make([]byte, usbDeviceSize)
		binary.BigEndian.PutUint32(device[atUSBDeviceState:], usbStateAttached)
		occupied = appendSectionHeader(occupied, name, usbHostVersion)
		occupied = append(occupied, device...)
		occupied = appendSectionFooter(occupied)
	}
	return slices.Concat(sections, occupied, []byte{streamEnd})
}

// superSpeedUSBPorts returns the ports for host USB devices that have a USB 3 device in a device state.
func superSpeedUSBPorts(state []byte) (ports []int) {
	const connected, speedMask, superSpeed = 1, 0xf << 10, 4 << 10 // in a port's status
	section := HostUSBControllerState(state)
	end := len(section) - xhciOperationalSize - xhciInterrupters*xhciInterrupterSize - xhciSlotsSize
	start := end - xhciPortsSize
	if start < 0 {
		return nil
	}

	for port := range specs.USBPorts { // the USB 3 halves come first
		status := binary.BigEndian.Uint32(section[start+4*port:])
		if status&(connected|speedMask) == connected|superSpeed {
			ports = append(ports, port)
		}
	}
	return ports
}
