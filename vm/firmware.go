package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf16"

	"github.com/klauspost/compress/s2"

	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// FirmwareTPMAndCDROMs gives access to the firmware, the TPM and the CD-ROM drives of a running
// machine.
type FirmwareTPMAndCDROMs struct{ *Machine }

// firmwareDescriptorDirs lists the directories in which distributions and administrators put QEMU
// firmware descriptors. A file in a later directory overrides a file of the same name in an earlier
// one.
var firmwareDescriptorDirs = []string{"/usr/share/qemu/firmware", "/etc/qemu/firmware"}

// uefiImage holds the paths of a UEFI firmware's code and variable store template on the host.
type uefiImage struct{ Code, Variables string }

type firmwareFile struct{ Filename, Format string }

// firmwareDescriptor is a descriptor as specified by QEMU's docs/interop/firmware.json.
type firmwareDescriptor struct {
	Interfaces []string `json:"interface-types"`
	Mapping    struct {
		Executable firmwareFile
		Variables  firmwareFile `json:"nvram-template"`
	}
	Targets []struct {
		Architecture string
		Machines     []string
	}
	Features []string
}

func (d firmwareDescriptor) matches(secure bool) bool {
	q35 := false
	for _, t := range d.Targets {
		q35 = q35 || t.Architecture == "x86_64" && slices.ContainsFunc(t.Machines, func(m string) bool { return strings.Contains(m, "q35") })
	}
	return q35 && slices.Contains(d.Interfaces, "uefi") && d.Mapping.Executable.Format == "raw" && d.Mapping.Variables.Format == "raw" &&
		slices.Contains(d.Features, "enrolled-keys") == secure && slices.Contains(d.Features, "requires-smm") == secure
}

// findUEFI returns the first suitable firmware described in directories. If secure is set, the
// firmware has Secure Boot with enrolled keys.
func findUEFI(directories []string, secure bool) (uefiImage, error) {
	paths := map[string]string{}
	for _, dir := range directories {
		entries, _ := os.ReadDir(dir) // most hosts lack one of the directories
		for _, e := range entries {
			paths[e.Name()] = filepath.Join(dir, e.Name())
		}
	}
	for _, name := range slices.Sorted(maps.Keys(paths)) {
		var d firmwareDescriptor
		if data, err := os.ReadFile(paths[name]); err == nil && json.Unmarshal(data, &d) == nil && d.matches(secure) {
			return uefiImage{Code: d.Mapping.Executable.Filename, Variables: d.Mapping.Variables.Filename}, nil
		}
	}
	kind := "UEFI firmware"
	if secure {
		kind += " with Secure Boot"
	}
	return uefiImage{}, fmt.Errorf("this host has no %s for guests: install package ovmf, or edk2-ovmf", kind)
}

// installUEFI writes the host's firmware to the flash image at path if that is missing or all
// zeroes. A flash restored from a snapshot is left unchanged.
func installUEFI(path string, secure bool) error {
	existing, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) || slices.ContainsFunc(existing, func(b byte) bool { return b != 0 }) {
		return err
	}
	content, err := newFlash(secure)
	if err != nil {
		return err
	}
	if len(existing) != 0 && len(existing) != len(content) {
		return fmt.Errorf("the host's UEFI firmware has %d bytes, but the firmware disk has %d: leave that disk out of the spec", len(content), len(existing))
	}
	flash, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = flash.Write(content)
	return errors.Join(err, flash.Sync(), flash.Close())
}

// flashBlock is the name of the flash's RAM block in QEMU.
const flashBlock = "system.flash0"

const (
	flashPageSize = 4096
	// flashEndAddress is the guest-physical address at which the flash ends.
	flashEndAddress = 1 << 32
	// maxVariableStore covers the variable store of every OVMF build. The 4 MiB build has 528 KiB.
	maxVariableStore = 528 << 10
	// variablesTrailer marks the end of a device state to which vmctl has appended UEFI variables.
	// A state without them never matches, because QEMU ends its states with a zero byte.
	variablesTrailer = "VARS"
)

// uefiFlash reads the UEFI flash from the memory of a running QEMU, so that the UEFI variables can
// be saved with each device state. Replicating the flash image is not enough: a standby QEMU reads
// the image only at startup, and writes that stale copy back after it has loaded a state.
type uefiFlash struct {
	process       *os.File
	address, size int64
}

// openFlash locates the UEFI flash in the memory of the QEMU process pid, using that QEMU's monitor.
func openFlash(ctx context.Context, monitor qmp.Executor, pid int) (_ *uefiFlash, err error) {
	f := &uefiFlash{}
	// Open /proc/PID/mem first: if QEMU answers afterwards, the PID cannot have been reused.
	if f.process, err = os.Open(fmt.Sprintf("/proc/%d/mem", pid)); err != nil {
		return nil, fmt.Errorf("find the guest's firmware: %w", err)
	}
	sizes, err := qmp.RAMBlockSizes(ctx, monitor)
	if f.size = sizes[flashBlock]; err == nil {
		f.address, err = qmp.HostAddressInRegion(ctx, monitor, flashEndAddress-f.size, flashBlock)
	}
	if errors.Is(err, qmp.ErrNotMapped) {
		f.address, err = f.findUnmapped(pid)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("find the guest's firmware: %w", err), f.Close())
	}
	return f, nil
}

// findUnmapped returns the address of a flash that the guest is writing to, which QEMU does not map as memory meanwhile.
// The signature of its first firmware volume tells it from the ACPI tables, which may have the same size.
func (f *uefiFlash) findUnmapped(pid int) (int64, error) {
	const signature, signatureOffset = "_FVH", 0x28

	addresses, err := ramBlocksOfSize(pid, f.size)
	if err != nil {
		return 0, err
	}

	addresses = slices.DeleteFunc(addresses, func(address int64) bool {
		found := make([]byte, len(signature))
		_, err := f.process.ReadAt(found, address+signatureOffset)
		return err != nil || string(found) != signature
	})
	if len(addresses) != 1 {
		return 0, qmp.ErrNotMapped
	}
	return addresses[0], nil
}

// Close closes the handle to QEMU's memory.
func (f *uefiFlash) Close() error { return f.process.Close() }

// Content returns the whole flash image.
func (f *uefiFlash) Content() ([]byte, error) { return f.read(f.size) }

func (f *uefiFlash) read(size int64) ([]byte, error) {
	content := make([]byte, size)
	if _, err := f.process.ReadAt(content, f.address); err != nil {
		return nil, fmt.Errorf("read the guest's firmware: %w", err)
	}
	return content, nil
}

// AppendVariables appends the compressed UEFI variables to a device state. The guest must be
// paused.
func (f *uefiFlash) AppendVariables(state []byte) ([]byte, error) {
	variables, err := f.read(min(f.size, maxVariableStore))
	if err != nil {
		return nil, err
	}
	return appendVariables(state, variables), nil
}

func appendVariables(state, variables []byte) []byte {
	// Save only the variable store, whose length is in the firmware volume header. The firmware
	// code after it does not compress.
	const lengthAt = 0x20
	if n := binary.LittleEndian.Uint64(variables[lengthAt:]); n > 0 && n < uint64(len(variables)) && n%flashPageSize == 0 {
		variables = variables[:n]
	}
	//lint:ignore SA1019 Stored device states have this format.
	compressed := s2.Encode(nil, variables)
	return append(binary.BigEndian.AppendUint32(append(state, compressed...), uint32(len(compressed))), variablesTrailer...)
}

var errVariables = errors.New("the state lacks the variables of the guest's firmware")

// splitVariables reverses AppendVariables. The variables are the first bytes of the flash.
func splitVariables(joined []byte) (state, variables []byte, err error) {
	rest, ok := bytes.CutSuffix(joined, []byte(variablesTrailer))
	end := len(rest) - 4
	if !ok || end < 0 {
		return nil, nil, errVariables
	}
	start := end - int(binary.BigEndian.Uint32(rest[end:]))
	if start < 0 {
		return nil, nil, errVariables
	}
	if n, err := s2.DecodedLen(rest[start:end]); err != nil || n > maxVariableStore {
		return nil, nil, errVariables
	}
	variables, err = s2.Decode(nil, rest[start:end])
	return rest[:start:start], variables, err
}

// flash returns the guest's UEFI flash, opening it on first use. The caller holds m.devices.mu.
func (m FirmwareTPMAndCDROMs) flash(ctx context.Context) (_ *uefiFlash, err error) {
	if m.devices.flash == nil {
		m.devices.flash, err = openFlash(ctx, m.monitor, m.guard.QEMUPID())
	}
	return m.devices.flash, err
}

// splitFirmware splits a saved state into QEMU's device state and the full content of the firmware
// flash. For UEFI, the flash content includes the variables saved in the state.
func (m FirmwareTPMAndCDROMs) splitFirmware(ctx context.Context, h Host, state []byte) (devices, content []byte, err error) {
	if m.Spec().Firmware != specs.FirmwareUEFI {
		content, err = os.ReadFile(h.Firmware)
		return state, content, err
	}
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	devices, variables, err := splitVariables(state)
	flash, openErr := m.flash(ctx)
	if err = errors.Join(err, openErr); err == nil {
		content, err = flash.Content()
		copy(content, variables)
	}
	return devices, content, err
}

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
		added = append(added, encodeVariable(fmt.Sprintf("Boot%04X", firstBootEntry+i), encodeLoadOption(path))...)
		order = littleEndian.AppendUint16(order, uint16(firstBootEntry+i))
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
