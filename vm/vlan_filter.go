package vm

import (
	"bytes"
	"encoding/binary"

	"vmctl/vm/specs"
)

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
		features := binary.BigEndian.Uint32(rest)
		binary.BigEndian.PutUint32(rest, features&^featureCtrlVLAN)
		// A NIC with 32 bits of features has no such subsection, so the next one belongs to another device.
		if _, wide, _ := bytes.Cut(rest, []byte(wideFeaturesSubsection)); len(wide) >= 8 && binary.BigEndian.Uint32(wide[4:]) == features {
			binary.BigEndian.PutUint32(wide[4:], features&^featureCtrlVLAN)
		}
	}
	return state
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
