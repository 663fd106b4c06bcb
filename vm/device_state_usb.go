package vm

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"vmctl/vm/specs"
)

// The end of an xHCI's section has its interrupters and then its operational registers; see vmstate_xhci in QEMU.
const (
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

// withUSBUnplugsAtLoad returns a copy of a device state in which every port for host USB devices is occupied, so that QEMU
// unplugs each while it loads the state. Only an unplug separates a port from the slot of its former device, which the guest may
// not have freed yet. QEMU aborts if a transfer for that slot reaches the port's next device.
func withUSBUnplugsAtLoad(state []byte) []byte {
	const usbStateAttached = 1
	state = bytes.Clone(state)
	for port := range specs.USBPorts {
		name := fmt.Sprintf("0000:00:%02x.0/%d/usb-host", slotHostUSB, port+1)
		section := findSection(state, name)
		at := 1 + len(name) + 4 + 4 + 1 // the name, the instance, the version and the address; see vmstate_usb_device in QEMU
		if len(section) >= at+4 {
			binary.BigEndian.PutUint32(section[at:], usbStateAttached)
		}
	}
	return state
}
