package disk

import (
	"context"
	"encoding/binary"
	"io"
	"os"
	"slices"
)

// partitionTableSize covers the protective MBR, the GPT's header and its usual 128 entries.
const partitionTableSize = 34 * 512

// Partition types, as a GPT stores them.
const (
	efiSystemPartition   = "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b"
	biosBootPartition    = "Hah!IdontNeedEFI"
	freeBSDBootPartition = "\x9d\x6b\xbd\x83\x41\x7f\xdc\x11\xbe\x0b\x00\x15\x60\xb8\x4f\x0f"
)

// NeedsUEFI reports whether an image's partition table shows that no BIOS can boot it. It is false for an image that cannot
// be read.
func (t UntrustedImageConverter) NeedsUEFI(ctx context.Context, s SourceImage) bool {
	start, err := os.CreateTemp("", "vmctl-partitions-")
	if err != nil {
		return false
	}
	defer os.Remove(start.Name())
	defer start.Close()

	access, err := QEMUImg{}.accessFor(ctx, fills(start.Name()))
	if err != nil || start.Truncate(partitionTableSize) != nil {
		return false
	}
	s.window = window{length: partitionTableSize}
	if t.convert(ctx, s, access, start.Name(), "raw", func(float64) {}) != nil {
		return false
	}

	table, err := io.ReadAll(start)
	return err == nil && len(table) == partitionTableSize && bootsOnlyWithUEFI(table)
}

// FileNeedsUEFI is NeedsUEFI for an image that a user has named, whose format is "", or for an existing disk.
func (t UntrustedImageConverter) FileNeedsUEFI(ctx context.Context, path, format string, guestDisks []string) bool {
	if IsHostDevice(path) {
		device, err := StatSourceDevice(path)
		return err == nil && t.NeedsUEFI(ctx, SourceImage{SourceImageFile: device, Format: "raw"})
	}

	scope := scopeOf(path, guestDisks)
	scope.AllowsPublic = format != ""
	source, err := resolveInScope(path, format, scope)
	return err == nil && t.NeedsUEFI(ctx, source)
}

func bootsOnlyWithUEFI(table []byte) bool {
	const entrySize, attributesOffset, legacyBootable = 128, 48, 1 << 2
	if string(table[512:520]) != "EFI PART" {
		return false
	}

	hasESP := false
	for entry := range slices.Chunk(table[1024:], entrySize) {
		kind := string(entry[:16])
		if kind == biosBootPartition || kind == freeBSDBootPartition || binary.LittleEndian.Uint64(entry[attributesOffset:])&legacyBootable != 0 {
			return false
		}
		hasESP = hasESP || kind == efiSystemPartition
	}
	return hasESP
}
