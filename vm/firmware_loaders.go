package vm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf16"
)

// bootLoaderPaths lists where operating systems install their boot loaders. An installed system
// relies on a boot variable of the machine it was installed on; without one, UEFI starts only the
// loader in \EFI\BOOT.
var loaders = func() []string {
	paths := []string{`\EFI\Microsoft\Boot\bootmgfw.efi`, `\EFI\systemd\systemd-bootx64.efi`}
	for _, system := range []string{"debian", "ubuntu", "proxmox", "redhat", "rocky", "almalinux", "centos", "fedora", "opensuse", "sles", "grub"} {
		paths = append(paths, `\EFI\`+system+`\grubx64.efi`)
	}
	return paths
}()

// Layout of OVMF's variable store.
const (
	atStore     = 48 // offset of the volume header's length field
	storeHeader = 28
	// authenticatedStoreGUID identifies a store whose variables have the header that encodeVariable
	// writes.
	signedStore = "\x78\x2c\xf3\xaa\x7b\x94\x9a\x43\xa1\x80\x2e\x14\x4e\xc3\x77\x92"
	globalOwner = "\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c"
	firstEntry  = 0x80 // the firmware numbers its own entries from 0
)

var firmwareLittle = binary.LittleEndian

// addBootEntries adds a boot entry for each of bootLoaderPaths to an empty variable store. The
// firmware tries these entries on all disks if no disk boots by itself. Any other store is returned
// unchanged.
func withLoaders(variables []byte) []byte {
	if len(variables) < atStore+2 {
		return variables
	}
	var added, order []byte
	for i, path := range loaders {
		added, order = append(added, variable(fmt.Sprintf("Boot%04X", firstEntry+i), entry(path))...), firmwareLittle.AppendUint16(order, uint16(firstEntry+i))
	}
	added = append(added, variable("BootOrder", order)...)
	store := variables[min(int(firmwareLittle.Uint16(variables[atStore:])), len(variables)):]
	if len(store) < storeHeader+len(added) || string(store[:len(signedStore)]) != signedStore ||
		slices.ContainsFunc(store[storeHeader:][:len(added)], func(b byte) bool { return b != 0xff }) {
		return variables
	}
	copy(store[storeHeader:], added)
	return variables
}

// encodeLoadOption returns an EFI_LOAD_OPTION whose device path consists only of a file path.
func entry(path string) []byte {
	const active = 1
	name := wide(path)
	file := slices.Concat(firmwareLittle.AppendUint16([]byte{4, 4}, uint16(4+len(name))), name, []byte{0x7f, 0xff, 4, 0})
	return slices.Concat(firmwareLittle.AppendUint16(firmwareLittle.AppendUint32(nil, active), uint16(len(file))), name, file)
}

// encodeVariable returns a non-volatile global variable with boot service and runtime access.
func variable(name string, data []byte) []byte {
	header := append([]byte{0xaa, 0x55, 0x3f, 0, 7, 0, 0, 0}, make([]byte, 8+16+4)...) // empty authentication fields
	header = firmwareLittle.AppendUint32(firmwareLittle.AppendUint32(header, uint32(len(wide(name)))), uint32(len(data)))
	whole := slices.Concat(header, []byte(globalOwner), wide(name), data)
	for len(whole)%4 != 0 {
		whole = append(whole, 0xff)
	}
	return whole
}

func wide(text string) (out []byte) {
	for _, unit := range utf16.Encode([]rune(text + "\x00")) {
		out = firmwareLittle.AppendUint16(out, unit)
	}
	return out
}
