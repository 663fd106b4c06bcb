package disk

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"
	"unicode/utf8"
)

// nonImageSignatures identifies archives, compressed files and unsupported formats that image tools
// would mistake for a raw disk. A real raw disk starts with boot code or zeros.
var nonImageSignatures = []struct {
	begin string
	at    int64
	what  string
	help  string
}{
	{"\x1f\x8b\x08", 0, "compressed with gzip", "unpack it with gunzip"},
	{"\xfd7zXZ\x00", 0, "compressed with xz", "unpack it with unxz"},
	{"\x28\xb5\x2f\xfd", 0, "compressed with zstd", "unpack it with unzstd"},
	{"\x04\x22\x4d\x18", 0, "compressed with lz4", "unpack it with unlz4"},
	{"\x02\x21\x4c\x18", 0, "compressed with lz4", "unpack it with unlz4"}, // legacy format of kernels and initrds
	{"\x89LZO\x00", 0, "compressed with lzop", "unpack it with lzop -d"},
	{"VMA\x00", 0, "a Proxmox VE backup", "import it with \"vmctl import\""},
	{"BZh", 0, "compressed with bzip2", "unpack it with bunzip2"},
	{"PK\x03\x04", 0, "a zip archive", "unpack it with unzip"},
	{"7z\xbc\xaf\x27\x1c", 0, "a 7z archive", "unpack it with 7z"},
	{"ustar", 257, "a tar archive, such as an .ova file", "unpack it with tar and use the image in it"},
	{"WithoutFreeSpace", 0, "in format parallels", convertHint},
	{"WithouFreSpacExt", 0, "in format parallels", convertHint},
	{"Bochs Virtual HD Image", 0, "in format bochs", convertHint},
	{"#!/bin/sh\n#V2.0 Format", 0, "in format cloop", convertHint},
}

const convertHint = `convert it with "qemu-img convert -O qcow2" first`

// vhdFooterMagic starts the last sector of a VHD. A fixed-size VHD has no other signature.
const (
	vhdFooterMagic = "conectix"
	vhdFooterSize  = 512
)

// isText reports whether the start of a file is human-readable text, such as a checksum list or a
// Git LFS pointer. A disk starts with code, zeros or binary numbers.
func isText(start []byte) bool {
	for _, b := range start {
		if b < ' ' && b != '\n' && b != '\r' && b != '\t' || b == 0x7f {
			return false
		}
	}
	return utf8.Valid(bytes.TrimRightFunc(start, func(r rune) bool { return r == utf8.RuneError }))
}

// rejectImportOnlyFormats rejects two kinds of image that only `vmctl import` accepts: a fixed-size
// VHD and a LUKS volume. A LUKS volume is ambiguous, because QEMU sees an encrypted image where a
// guest sees a raw disk.
func rejectImportOnlyFormats(s SourceImage) error {
	return s.WithReader(func(r *io.SectionReader) error {
		start := make([]byte, len(vhdFooterMagic))
		_, _ = r.ReadAt(start, 0) // a file too short to read is neither a VHD nor a LUKS volume
		switch {
		case s.Format == "vpc" && string(start) != vhdFooterMagic:
			return errors.New("it is a VHD of fixed size: convert it with \"qemu-img convert -f vpc -O qcow2\"")
		case bytes.HasPrefix(start, []byte("LUKS\xba\xbe\x00\x01")):
			return errors.New("it is in format luks: " + convertHint)
		}
		return nil
	})
}

// errIncomplete means that an image refers to data that the file does not have.
var errIncomplete = errors.New("it is damaged or incomplete: copy or download it again")

// isTruncatedError reports whether qemu-img failed to open an image because part of it is missing.
func isTruncatedError(err error) bool {
	return slices.ContainsFunc([]string{"truncated", "end of file", "No valid VHDX header", "Invalid argument"}, func(fragment string) bool {
		return strings.Contains(err.Error(), fragment)
	})
}
