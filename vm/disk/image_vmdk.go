package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"vmctl/vm/parse"
)

// Limits of a VMDK descriptor's size in bytes and of its extent count. maxExtents is enough for 16
// TiB in files of 2 GiB.
const (
	maxDescriptor = 1 << 20
	maxExtents    = 8192
)

var (
	// vmdkExtent matches an extent line. Like QEMU it allows line breaks between the fields.
	vmdkExtent  = regexp.MustCompile(`(?m)^[ \t]*(?:RW|RDONLY|NOACCESS)\s+([+-]?\d{1,20})\s+(\w{1,16})(?:\s*"([^"\r\n]*)"(?:[ \t]+(\d{1,20}))?)?`)
	vmdkSetting = regexp.MustCompile(`(?m)^[ \t]*(CID|parentCID|createType|parentFileNameHint|ddb\.uuid\.image|ddb\.uuid\.parent)[ \t]*=[ \t]*"?([^"\r\n]*)`)
	// vmdkStart matches the start of a descriptor: its title, or a version as the first non-comment
	// line.
	vmdkStart = regexp.MustCompile(`\A\x{feff}?(?:# ?Disk Descriptor ?File|(?:[ \t]*(?:#.*)?\r?\n)*version=[123]\r?\n)`)
)

// extentLine is one extent line of a descriptor.
type extentLine struct {
	name           fileRef
	kind           string
	sectors, start int64
}

// parseVMDKHeader parses a sparse VMDK. If the header gives a capacity of 0, the file holds no
// data, only a descriptor that refers to other files.
func parseVMDKHeader(r io.ReaderAt, start []byte) (h header, err error) {
	capacity := binary.LittleEndian.Uint64(start[12:])
	at, length := binary.LittleEndian.Uint64(start[28:]), binary.LittleEndian.Uint64(start[36:])
	switch {
	case at == 0 && capacity == 0:
		return h, fmt.Errorf("%w: its virtual size is zero", errBadImage)
	case at == 0:
		return header{format: "vmdk"}, nil
	case at > 1<<31:
		return h, fmt.Errorf("%w: it is damaged", errBadImage)
	case length == 0 || length > maxDescriptor/512:
		length = maxDescriptor / 512
	}
	return parseVMDKDescriptor(r, int64(at)*512, int64(length)*512, capacity == 0)
}

// parseVMDKDescriptor parses a VMDK descriptor. It uses the extent lines only if external is set,
// because the descriptor embedded in a sparse file lists that same file as its extent.
func parseVMDKDescriptor(r io.ReaderAt, at, length int64, external bool) (h header, err error) {
	data := make([]byte, length)
	n, err := r.ReadAt(data, at)
	if err != nil && !errors.Is(err, io.EOF) {
		return h, err
	}
	data, _, _ = bytes.Cut(data[:n], []byte{0})
	codePage := parse.DeclaredVMwareCodePage(data)
	decode := func(written string) fileRef {
		if decoded, err := parse.CodePageToUTF8(codePage, []byte(written)); err == nil {
			return fileRef{string(decoded), written}
		}
		return fileRef{written, written}
	}
	settings := map[string]string{}
	for _, m := range vmdkSetting.FindAllSubmatch(data, 64) {
		settings[string(m[1])] = string(m[2])
	}
	h = header{format: "vmdk", backing: decode(settings["parentFileNameHint"]), id: settings["ddb.uuid.image"]}
	// VirtualBox links an overlay to its parent by UUID alone. An exported (streamOptimized) image
	// holds all of its data, even if it names a parent.
	if parent := settings["ddb.uuid.parent"]; strings.Trim(parent, "0-") != "" && settings["createType"] != "streamOptimized" {
		h.differencing, h.parentID = true, parent
	}
	cid := func(key string) string {
		value, err := strconv.ParseUint(strings.TrimSpace(settings[key]), 16, 32)
		if err != nil || value == 0xffffffff {
			return ""
		}
		return strconv.FormatUint(value, 16)
	}
	h.cid, h.parentCID = cid("CID"), cid("parentCID")
	if !external {
		return h, nil
	}
	lines := vmdkExtent.FindAllSubmatch(data, maxExtents+1)
	if len(lines) == 0 || len(lines) > maxExtents {
		return h, fmt.Errorf("%w: its descriptor has no extent, or more than %d", errBadImage, maxExtents)
	}
	for _, m := range lines {
		e := extentLine{name: decode(string(m[3])), kind: string(m[2])}
		e.sectors, _ = strconv.ParseInt(string(m[1]), 10, 64) // saturates on overflow
		e.start, _ = strconv.ParseInt(string(m[4]), 10, 64)
		switch e.kind {
		case "VMFS":
			e.kind = "FLAT"
		case "FLAT", "SPARSE", "VMFSSPARSE", "SESPARSE":
		default: // QEMU would skip an extent of another type and shift all the data after it
			return h, fmt.Errorf("%w: it has an extent of type %s, which is not a file: clone the disk to an ordinary one first", errBadImage, e.kind)
		}
		if e.name.decoded == "" || e.sectors <= 0 || e.sectors > 1<<40 || e.start > 1<<40 {
			return h, fmt.Errorf("%w: its descriptor is damaged: %.100q", errBadImage, m[0])
		}
		h.extents = append(h.extents, e)
	}
	return h, nil
}

// checkSparseExtent rejects an extent that is itself a descriptor, because QEMU would open the
// files that it names.
func checkSparseExtent(r *io.SectionReader) error {
	start := make([]byte, 20)
	if _, err := r.ReadAt(start, 0); err != nil {
		return fmt.Errorf("%w: it is truncated", errBadImage)
	}
	if bytes.HasPrefix(start, []byte("KDMV")) && binary.LittleEndian.Uint64(start[12:]) == 0 {
		return fmt.Errorf("%w: it has no data, but names further files", errBadImage)
	}
	return nil
}
