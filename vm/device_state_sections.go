package vm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"vmctl/vm/specs"
)

// Constants of QEMU's migration stream, which is big-endian; see migration/savevm.c and ram.c.
const (
	streamMagic       = 0x5145564d
	streamVersion     = 3
	streamHeaderSize  = 8 // magic and version, in bytes
	streamEnd         = 0x00
	sectionFull       = 0x04
	sectionFooter     = 0x7e
	sectionID         = 0x7fffffff // unused by QEMU, which counts from 0
	ramSectionVersion = 4

	flagZero     = 0x02 // a page filled with a single byte value
	flagSizes    = 0x04 // the list of RAM blocks and their sizes
	flagPage     = 0x08
	flagEnd      = 0x10
	flagContinue = 0x20 // same block as the previous page
)

// errNotDeviceState means that the data is not a QEMU migration stream.
var errNotDeviceState = errors.New("not a QEMU device state")

var zeroPage [videoPage]byte

// InsertRAMBlock returns deviceState with an added migration stream section that holds the full
// content of one RAM block. The section precedes the device sections, because devices read that
// memory while they load. Other RAM blocks are unaffected.
func InsertRAMBlock(deviceState []byte, blockName string, content []byte) ([]byte, error) {
	return insertRAMSection(deviceState, blockName, content, true)
}

// insertRAMBlockPrefix is like InsertRAMBlock for only the first pages of a block.
func insertRAMBlockPrefix(state []byte, block string, content []byte) ([]byte, error) {
	return insertRAMSection(state, block, content, false)
}

func insertRAMSection(state []byte, block string, content []byte, fullBlock bool) ([]byte, error) {
	if len(state) < streamHeaderSize || binary.BigEndian.Uint32(state) != streamMagic || binary.BigEndian.Uint32(state[4:]) != streamVersion {
		return nil, fmt.Errorf("add memory to a state: %w", errNotDeviceState)
	}
	if len(content) == 0 || len(content)%videoPage != 0 || block == "" || len(block) > 255 {
		return nil, fmt.Errorf("add memory to a state: %d bytes of block %q", len(content), block)
	}
	out := make([]byte, 0, len(state)+len(content)+len(content)/videoPage*9+1024)
	out = append(out, state[:streamHeaderSize]...)
	out = appendSectionHeader(out, "ram", ramSectionVersion)
	if fullBlock {
		out = binary.BigEndian.AppendUint64(out, uint64(len(content))|flagSizes)
		out = appendName(out, block)
		out = binary.BigEndian.AppendUint64(out, uint64(len(content)))
	}
	for off := 0; off < len(content); off += videoPage {
		out = appendPage(out, block, uint64(off), content[off:off+videoPage])
	}
	out = binary.BigEndian.AppendUint64(out, flagEnd)
	out = appendSectionFooter(out)
	return append(out, state[streamHeaderSize:]...), nil
}

func appendPage(out []byte, block string, offset uint64, data []byte) []byte {
	zero := [videoPage]byte(data) == zeroPage
	pageHeader := offset | flagPage
	if zero {
		pageHeader = offset | flagZero
	}
	if offset > 0 {
		pageHeader |= flagContinue
	}
	out = binary.BigEndian.AppendUint64(out, pageHeader)
	if offset == 0 {
		out = appendName(out, block)
	}
	if zero {
		return append(out, 0)
	}
	return append(out, data...)
}

func appendSectionHeader(out []byte, name string, version uint32) []byte {
	out = append(out, sectionFull)
	out = binary.BigEndian.AppendUint32(out, sectionID)
	out = appendName(out, name)
	out = binary.BigEndian.AppendUint32(out, 0) // instance ID
	return binary.BigEndian.AppendUint32(out, version)
}

func appendSectionFooter(out []byte) []byte {
	out = append(out, sectionFooter)
	return binary.BigEndian.AppendUint32(out, sectionID)
}

func appendName(out []byte, text string) []byte {
	return append(append(out, byte(len(text))), text...)
}

const (
	// featureCtrlVLAN is VIRTIO_NET_F_CTRL_VLAN: the NIC receives only the VLANs that its driver has listed.
	featureCtrlVLAN = 1 << 19
	// virtioNetSection ends the header of a NIC's section: the name, instance 0 and version 11.
	virtioNetSection = "/virtio-net\x00\x00\x00\x00\x00\x00\x00\x0b"
	// wideFeaturesSubsection is the header of the subsection that repeats the features in 64 bits.
	wideFeaturesSubsection = "\x05\x15virtio/64bit_features\x00\x00\x00\x01"

	pciConfigSize     = 256
	pciCapabilityList = 0x34
	pciCapabilityMSIX = 0x11
)

// mayLoseVLANFilter reports whether the machine can run on a QEMU before 8.2, which empties a virtio NIC's list of
// VLANs while it loads a state. The guest's VLAN interfaces would then receive nothing until it reboots.
func mayLoseVLANFilter(s specs.Spec) bool {
	return !specs.IsMachineTypeAtLeast(s.Machine, "8.2", "9.4.0")
}

// withoutVLANFilters returns a copy of a device state in which no virtio NIC has negotiated a VLAN filter. QEMU
// then passes every VLAN, as vhost-net always does, and still accepts the driver's changes of the list.
func withoutVLANFilters(state []byte) []byte {
	state = bytes.Clone(state)
	for _, section := range bytes.Split(state, []byte(virtioNetSection))[1:] {
		rest := atVirtioFeatures(section)
		if len(rest) < 4 {
			continue
		}
		clearVirtioFeatures(rest, featureCtrlVLAN)
	}
	return state
}

// clearVirtioFeatures changes the negotiated features at the start of rest; see atVirtioFeatures.
func clearVirtioFeatures(rest []byte, bits uint32) {
	features := binary.BigEndian.Uint32(rest)
	binary.BigEndian.PutUint32(rest, features&^bits)
	// A device with 32 bits of features has no such subsection, so the next one belongs to another device.
	if _, wide, _ := bytes.Cut(rest, []byte(wideFeaturesSubsection)); len(wide) >= 8 && binary.BigEndian.Uint32(wide[4:]) == features {
		binary.BigEndian.PutUint32(wide[4:], features&^bits)
	}
}

// atVirtioFeatures returns the section of a virtio PCI device from its negotiated features on, or nil if the section
// has another form. See virtio_save and virtio_pci_save_config in QEMU.
func atVirtioFeatures(section []byte) []byte {
	const pciHeader = "\x00\x00\x00\x02\xf4\x1a" // the version of the PCI state, and virtio's vendor ID
	at := 4 + pciConfigSize + 4*4                // the version, the configuration space and the INTx levels
	if len(section) < at || !bytes.HasPrefix(section, []byte(pciHeader)) {
		return nil
	}
	if n := msixVectors(section[4 : 4+pciConfigSize]); n > 0 {
		at += 16*n + (n+7)/8 + 2 // the table, the pending bits and the configuration vector
	}
	at += 1 + 1 + 2 // the status, the ISR and the selected queue
	return section[min(at, len(section)):]
}

// msixVectors returns the size of a PCI device's MSI-X table, or 0 if it has none.
func msixVectors(config []byte) int {
	for at, left := int(config[pciCapabilityList]), pciConfigSize/4; at != 0 && at+4 <= len(config) && left > 0; at, left = int(config[at+1]), left-1 {
		if config[at] == pciCapabilityMSIX {
			return int(binary.LittleEndian.Uint16(config[at+2:])&0x7ff) + 1
		}
	}
	return 0
}

// HostUSBControllerState returns the section of a device state that belongs to the controller for host USB
// devices, or nil. The section changes whenever that controller reports a completed transfer.
func HostUSBControllerState(deviceState []byte) []byte {
	return findSection(deviceState, fmt.Sprintf("0000:00:%02x.0/xhci", slotHostUSB))
}

// findSection returns the part of a device state that belongs to the named device, or nil.
func findSection(deviceState []byte, name string) []byte {
	const idSize = 4
	start := bytes.Index(deviceState, append([]byte{byte(len(name))}, name...))
	if start < idSize {
		return nil
	}
	section, _, _ := bytes.Cut(deviceState[start:], append([]byte{sectionFooter}, deviceState[start-idSize:start]...))
	return section
}

// withoutSection returns a device state without the section of the named device. It leaves its argument unchanged.
func withoutSection(deviceState []byte, name string) []byte {
	const frameSize = 1 + 4 // the type or the footer's mark, and the section's ID
	section := findSection(deviceState, name)
	start := bytes.Index(deviceState, section) - frameSize
	end := start + frameSize + len(section) + frameSize
	if section == nil || start < 0 || end > len(deviceState) {
		return deviceState
	}
	return slices.Concat(deviceState[:start], deviceState[end:])
}
