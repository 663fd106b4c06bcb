package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
)

// A guest's QEMU can write any filename into the header of its qcow2 image, and programs run by
// root would follow it. This file therefore parses headers itself, without opening the files they
// refer to.

// maxBackingFiles limits the length of a backing chain, which also stops loops.
const mostBases = 32

// qcow2Refs holds the backing file, its format, and the external data file that a qcow2 header
// refers to.
type names struct{ base, baseFormat, data string }

// Layout of a qcow2 header.
const (
	qcow2Magic                       = "QFI\xfb"
	atVersion, atBase, atBaseLength  = 4, 8, 16
	atHeaderLength, headerOfVersion2 = 100, 72
	extensionFormat, extensionData   = 0xe2792aca, 0x44415441
	mostHeader                       = 2 << 20 // the largest cluster size
)

// readQcow2Refs returns the files that the image at path refers to. It returns the zero value for a
// file that is not qcow2.
func namesOf(path string) (names, error) {
	file, err := os.Open(path)
	if err != nil {
		return names{}, err
	}
	defer file.Close()
	header, err := io.ReadAll(io.LimitReader(file, mostHeader))
	return parseNames(header), err
}

func parseNames(header []byte) (n names) {
	if len(header) < atHeaderLength+4 || string(header[:4]) != qcow2Magic {
		return n
	}
	number := func(at uint64) uint64 { return uint64(binary.BigEndian.Uint32(header[at:])) }
	size := uint64(len(header))
	text := func(at, length uint64) string {
		text, _, _ := strings.Cut(string(header[min(at, size):min(min(at, size)+length, size)]), "\x00")
		return text
	}
	if at := binary.BigEndian.Uint64(header[atBase:]); at != 0 {
		n.base = text(at, number(atBaseLength))
	}
	at := number(atHeaderLength)
	if number(atVersion) == 2 {
		at = headerOfVersion2
	}
	for ; at+8 <= size && number(at) != 0; at += 8 + (number(at+4)+7)&^7 {
		switch number(at) {
		case extensionFormat:
			n.baseFormat = text(at+8, number(at+4))
		case extensionData:
			n.data = text(at+8, number(at+4))
		}
	}
	return n
}

// ErrForbiddenReference means that a disk image refers to a file that its guest may not access.
var ErrNames = errors.New("it names a file that the guest may not have")

// CheckStandalone fails if a disk created by vmctl refers to another file. The only exception is
// the NBD export set by SetNBDBacking.
func Alone(path, format, socket, export string) error {
	if format == "raw" {
		return nil
	}
	n, err := namesOf(path)
	if err != nil || n.data == "" && (n.base == "" || n.base == exportName(socket, export)) {
		return err
	}
	return fmt.Errorf("disk %s: %w, %.200q; if you did not write that there, its QEMU has: go back to a snapshot", path, ErrNames, n.base+n.data)
}

// Dependencies lists the other files that a user-supplied disk needs.
type Needs struct {
	Bases []string // opened read-only: backing files and their data files
	Data  []string // opened read-write: the disk's external data file
}

// ResolveDependencies walks the backing chain of disk and returns the files it needs. Each file
// must be in the disk's directory, or be a world-readable file that is only read, and none may be
// listed in otherDisks. A missing file ends the chain without an error; opening the disk reports it
// later.
func NeedsOf(disk, format string, others []string) (needs Needs, err error) {
	for path := disk; format != "raw" && path != ""; {
		n, err := namesOf(path)
		if errors.Is(err, os.ErrNotExist) {
			break
		}
		if err == nil && len(needs.Bases) == mostBases {
			err = fmt.Errorf("disk %s is based on more than %d files", disk, mostBases)
		}
		if err != nil {
			return needs, err
		}
		base, err := allowed(disk, path, n.base, true, others)
		data, failed := allowed(disk, path, n.data, path != disk, others)
		if err := errors.Join(err, failed); err != nil {
			return needs, err
		}
		if data != "" && path == disk {
			needs.Data = append(needs.Data, data)
		} else if data != "" {
			needs.Bases = append(needs.Bases, data)
		}
		if base != "" {
			needs.Bases = append(needs.Bases, base)
		}
		path, format = base, n.baseFormat
	}
	return needs, nil
}

// resolveReference returns the path of the file that image, a layer of disk's backing chain, refers
// to by name. It fails if the guest may not access that file.
func allowed(disk, image, name string, read bool, others []string) (path string, err error) {
	if path = name; name == "" {
		return "", nil
	}
	refuse := func(remedy string) error { return fmt.Errorf("disk %s: %w, %.200q: %s", disk, ErrNames, path, remedy) }
	if protocol, _, found := strings.Cut(name, ":"); found && !strings.Contains(protocol, "/") {
		return "", refuse("have it name a plain file, with `qemu-img rebase`")
	}
	if !filepath.IsAbs(name) {
		path = filepath.Dir(image) + "/" + name // not cleaned: symlinks resolve before ".."
	}
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return path, nil
	}
	other, failed := Conflict(path, others)
	switch err = errors.Join(err, failed); {
	case err != nil:
		return "", err
	case other != "":
		return "", refuse("it is the disk of a guest")
	case !info.Mode().IsRegular():
		return "", refuse("it is no plain file")
	case !Beside(path, disk) && (!read || info.Mode()&0o004 == 0):
		return "", refuse("put it beside the disk, or let anybody read a base: chmod a+r")
	}
	return path, nil
}

// InSameDirectory reports whether two paths are in the same directory.
func Beside(a, b string) bool {
	dir := func(path string) os.FileInfo {
		above, _ := filepath.Split(path)
		info, _ := os.Stat(above + ".")
		return info
	}
	return os.SameFile(dir(a), dir(b))
}
