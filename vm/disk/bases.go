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

// A guest's QEMU can write any name into the header of its qcow2, and programs that root runs follow it.
// So headers are read here, without opening what they name.

// mostBases ends a chain that leads in a circle.
const mostBases = 32

// names are the other files of an image, as its header has them.
type names struct{ base, baseFormat, data string }

// Of a qcow2's header.
const (
	qcow2Magic                       = "QFI\xfb"
	atVersion, atBase, atBaseLength  = 4, 8, 16
	atHeaderLength, headerOfVersion2 = 100, 72
	extensionFormat, extensionData   = 0xe2792aca, 0x44415441
	mostHeader                       = 2 << 20 // the largest cluster
)

// namesOf has none for a file that is no qcow2.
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

// ErrNames says that a disk names a file which is not its guest's.
var ErrNames = errors.New("it names a file that the guest may not have")

// Alone makes sure that a disk which vmctl has made names no file, unless that is the export of Base.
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

// Needs are the other files of a user's disk.
type Needs struct {
	Bases []string // that are read
	Data  []string // that are written
}

// NeedsOf finds them. Each is beside the disk, or a base that anybody may read, and none is among others.
// A file that is missing ends the chain: whoever opens the disk says so.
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

// allowed is the path of what an image of a disk's chain names.
func allowed(disk, image, name string, read bool, others []string) (path string, err error) {
	if path = name; name == "" {
		return "", nil
	}
	refuse := func(remedy string) error { return fmt.Errorf("disk %s: %w, %.200q: %s", disk, ErrNames, path, remedy) }
	if protocol, _, found := strings.Cut(name, ":"); found && !strings.Contains(protocol, "/") {
		return "", refuse("have it name a plain file, with `qemu-img rebase`")
	}
	if !filepath.IsAbs(name) {
		path = filepath.Dir(image) + "/" + name // as it is spelled: links count before ".."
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

// Beside says whether two paths are in one directory.
func Beside(a, b string) bool {
	dir := func(path string) os.FileInfo {
		above, _ := filepath.Split(path)
		info, _ := os.Stat(above + ".")
		return info
	}
	return os.SameFile(dir(a), dir(b))
}
