package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
)

// header holds the metadata of an untrusted image. It is parsed without qemu-img, which opens every
// file that an image refers to as soon as it opens the image.
type header struct {
	format        string
	backing       fileRef
	backingFormat string       // "raw" if the backing file must not be probed
	extents       []extentLine // empty if the image holds its own data
	// differencing marks an overlay that refers to its parent by UUID.
	differencing   bool
	id, parentID   string
	cid, parentCID string // VMDK content IDs, which change when the disk is written
}

// firstReference returns the first file that the image refers to, or "".
func (h header) firstReference() string {
	if len(h.extents) > 0 {
		return h.extents[0].name.decoded
	}
	return h.backing.decoded
}

// readHeader parses the header of an image and rejects files that cannot become a disk. A file that
// is declared raw is not probed.
func readHeader(r *io.SectionReader, declared string) (h header, err error) {
	start := make([]byte, 512)
	n, err := r.ReadAt(start, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return h, err
	}
	if n == 0 {
		return h, fmt.Errorf("%w: it is empty", errBadImage)
	}
	sector := start // zero-padded if the file is short
	start = start[:n]
	switch {
	case declared == "raw" && !isText(start):
		return header{format: "raw"}, nil
	// A text file that is declared raw, such as /etc/shadow given as a backing file, skips format
	// probing. checkFirstSector rejects it below.
	case declared == "raw":
	case bytes.HasPrefix(start, []byte("QFI\xfb")):
		return parseQcow2Header(r, sector)
	case bytes.HasPrefix(start, []byte("QED\x00")):
		return parseQEDHeader(r, sector)
	case bytes.HasPrefix(start, []byte("KDMV")):
		return parseVMDKHeader(r, sector)
	case bytes.HasPrefix(start, []byte("COWD")):
		return header{format: "vmdk"}, nil
	case vmdkStart.Match(start):
		return parseVMDKDescriptor(r, 0, min(r.Size(), maxDescriptor), true)
	case bytes.HasPrefix(start, []byte("vhdxfile")): // QEMU rejects a VHDX that has a parent
		return header{format: "vhdx"}, nil
	case binary.LittleEndian.Uint32(sector[0x40:]) == 0xbeda107f:
		const differencing = 4
		return header{
			format: "vdi", differencing: binary.LittleEndian.Uint32(sector[0x4c:]) == differencing,
			id: binaryUUID(sector[0x188:]), parentID: binaryUUID(sector[0x1a8:]),
		}, nil
	case bytes.HasPrefix(start, []byte(vhdFooterMagic)):
		return parseVHDHeader(r, sector)
	}
	if r.Size() >= vhdFooterSize {
		end := make([]byte, vhdFooterSize)
		if _, err := r.ReadAt(end, r.Size()-vhdFooterSize); err != nil && !errors.Is(err, io.EOF) {
			return h, err
		}
		if bytes.HasPrefix(end, []byte(vhdFooterMagic)) && declared != "raw" {
			return parseVHDHeader(r, end)
		}
		if bytes.HasPrefix(end, []byte("koly\x00\x00\x00\x04")) {
			return h, fmt.Errorf("%w: it is in format dmg: %s", errBadImage, convertHint)
		}
	}
	if err := checkFirstSector(start); err != nil {
		return h, fmt.Errorf("%w: %w", errBadImage, err)
	}
	return header{format: "raw"}, nil
}

// binaryUUID returns the UUID at the start of data, or "" if it is all zeroes.
func binaryUUID(data []byte) string { return strings.TrimRight(string(data[:16]), "\x00") }

func parseQcow2Header(r io.ReaderAt, start []byte) (h header, err error) {
	const externalData = 1 << 2
	version := binary.BigEndian.Uint32(start[4:])
	switch {
	case version != 2 && version != 3:
		return h, fmt.Errorf("%w: qcow2 version %d is not supported", errBadImage, version)
	case binary.BigEndian.Uint32(start[32:]) != 0:
		return h, fmt.Errorf("%w: it is encrypted; decrypt it with \"qemu-img convert\" first", errBadImage)
	case version == 3 && binary.BigEndian.Uint64(start[72:])&externalData != 0:
		return h, fmt.Errorf("%w: its data is in another file, convert it with \"qemu-img convert\" first", errBadImage)
	}
	h.format = "qcow2"
	at, length := binary.BigEndian.Uint64(start[8:]), binary.BigEndian.Uint32(start[16:])
	if at == 0 || length == 0 {
		return h, nil
	}
	if h.backing, err = readBackingName(r, at, length); err != nil {
		return h, err
	}
	h.backingFormat, err = qcow2BackingFormat(io.NewSectionReader(r, 0, max(int64(at), 512)))
	return h, err
}

func parseQEDHeader(r io.ReaderAt, start []byte) (h header, err error) {
	const hasBacking, rawBacking = 1 << 0, 1 << 2
	features := binary.LittleEndian.Uint64(start[16:])
	if h.format = "qed"; features&rawBacking != 0 {
		h.backingFormat = "raw"
	}
	if features&hasBacking != 0 {
		h.backing, err = readBackingName(r, uint64(binary.LittleEndian.Uint32(start[56:])), binary.LittleEndian.Uint32(start[60:]))
	}
	return h, err
}

func readBackingName(r io.ReaderAt, at uint64, length uint32) (fileRef, error) {
	if length == 0 || length > 1023 || at > 1<<21 {
		return fileRef{}, fmt.Errorf("%w: it is damaged: its backing file name is %d bytes long", errBadImage, length)
	}
	data := make([]byte, length)
	if _, err := r.ReadAt(data, int64(at)); err != nil {
		return fileRef{}, fmt.Errorf("%w: it is truncated: %w", errBadImage, err)
	}
	return fileRef{string(data), string(data)}, nil
}

func parseVHDHeader(r io.ReaderAt, foot []byte) (header, error) {
	const differencing = 4
	h := header{format: "vpc", id: binaryUUID(foot[68:]), differencing: binary.BigEndian.Uint32(foot[60:]) == differencing}
	if h.differencing {
		dynamic := make([]byte, 56)
		if _, err := r.ReadAt(dynamic, int64(binary.BigEndian.Uint64(foot[16:]))); err != nil {
			return h, fmt.Errorf("%w: it is truncated: %w", errBadImage, err)
		}
		h.parentID = binaryUUID(dynamic[40:])
	}
	return h, nil
}

// checkFirstSector rejects files that would be mistaken for a raw disk.
func checkFirstSector(start []byte) error {
	for _, p := range nonImageSignatures {
		if int64(len(start)) > p.at && bytes.HasPrefix(start[p.at:], []byte(p.begin)) {
			return fmt.Errorf("it is %s: %s", p.what, p.help)
		}
	}
	if text := strings.ToLower(string(bytes.TrimSpace(start))); strings.HasPrefix(text, "<!doctype html") || strings.HasPrefix(text, "<html") {
		return errors.New("it is a web page, probably a server's error page for a missing file")
	}
	if isText(start) {
		return fmt.Errorf("it is text, starting with %.40q: use the image that it describes", start)
	}
	return nil
}

// qcow2BackingFormat returns the format that a qcow2 image declares for its backing file, or "".
func qcow2BackingFormat(image io.Reader) (string, error) {
	header, err := io.ReadAll(io.LimitReader(image, maxQcow2Header))
	return parseQcow2Refs(header).backingFormat, err
}
