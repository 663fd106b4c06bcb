package vm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf16"
)

// bootLoaderPaths lists where operating systems install their UEFI boot loaders. A disk imported
// from another machine needs boot entries for these paths, because its own entry stayed in that
// machine's NVRAM. Without an entry, UEFI starts only the loader in \EFI\BOOT.
var bootLoaderPaths = func() []string {
	paths := []string{`\EFI\Microsoft\Boot\bootmgfw.efi`, `\EFI\systemd\systemd-bootx64.efi`}
	for _, system := range []string{"debian", "ubuntu", "proxmox", "redhat", "rocky", "almalinux", "centos", "fedora", "opensuse", "sles", "grub"} {
		paths = append(paths, `\EFI\`+system+`\grubx64.efi`)
	}
	return paths
}()

// Layout of OVMF's variable store.
const (
	headerLengthOffset = 48 // offset of the volume header's length field
	storeHeaderSize    = 28
	// authenticatedStoreGUID identifies a store whose variables have the header that encodeVariable
	// writes.
	authenticatedStoreGUID = "\x78\x2c\xf3\xaa\x7b\x94\x9a\x43\xa1\x80\x2e\x14\x4e\xc3\x77\x92"
	globalVariableGUID     = "\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c"
	firstBootEntry         = 0x80 // number of the first Boot#### entry added here; the firmware's own start at 0
)

var littleEndian = binary.LittleEndian

// addBootEntries adds a boot entry for each of bootLoaderPaths to an empty variable store. The
// firmware tries these entries on all disks if no disk boots by itself. A store that is not empty
// or has an unknown format is returned unchanged.
func addBootEntries(variables []byte) []byte {
	if len(variables) < headerLengthOffset+2 {
		return variables
	}
	var added, order []byte
	for i, path := range bootLoaderPaths {
		added, order = append(added, encodeVariable(fmt.Sprintf("Boot%04X", firstBootEntry+i), encodeLoadOption(path))...), littleEndian.AppendUint16(order, uint16(firstBootEntry+i))
	}
	added = append(added, encodeVariable("BootOrder", order)...)
	store := variables[min(int(littleEndian.Uint16(variables[headerLengthOffset:])), len(variables)):]
	if len(store) < storeHeaderSize+len(added) || string(store[:len(authenticatedStoreGUID)]) != authenticatedStoreGUID ||
		slices.ContainsFunc(store[storeHeaderSize:][:len(added)], func(b byte) bool { return b != 0xff }) {
		return variables
	}
	copy(store[storeHeaderSize:], added)
	return variables
}

// encodeLoadOption returns an EFI_LOAD_OPTION whose device path consists only of a file path.
func encodeLoadOption(path string) []byte {
	const active = 1
	name := encodeUTF16(path)
	file := slices.Concat(littleEndian.AppendUint16([]byte{4, 4}, uint16(4+len(name))), name, []byte{0x7f, 0xff, 4, 0})
	return slices.Concat(littleEndian.AppendUint16(littleEndian.AppendUint32(nil, active), uint16(len(file))), name, file)
}

// encodeVariable returns a non-volatile global variable with boot service and runtime access.
func encodeVariable(name string, data []byte) []byte {
	header := append([]byte{0xaa, 0x55, 0x3f, 0, 7, 0, 0, 0}, make([]byte, 8+16+4)...) // empty authentication fields
	header = littleEndian.AppendUint32(littleEndian.AppendUint32(header, uint32(len(encodeUTF16(name)))), uint32(len(data)))
	record := slices.Concat(header, []byte(globalVariableGUID), encodeUTF16(name), data)
	for len(record)%4 != 0 {
		record = append(record, 0xff)
	}
	return record
}

func encodeUTF16(text string) (out []byte) {
	for _, unit := range utf16.Encode([]rune(text + "\x00")) {
		out = littleEndian.AppendUint16(out, unit)
	}
	return out
}
