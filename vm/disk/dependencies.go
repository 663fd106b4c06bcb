package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A guest's QEMU can write any filename into the header of its qcow2 image. This file therefore parses
// headers itself, and checks each file before a sandbox gets access to it.

// maxBackingFiles limits the length of a backing chain, which also stops loops.
const maxBackingFiles = 32

// qcow2Refs holds the backing file, its format, and the external data file that a qcow2 header
// refers to.
type qcow2Refs struct{ backing, backingFormat, dataFile string }

// Layout of a qcow2 header.
const (
	qcow2Magic                                                       = "QFI\xfb"
	qcow2VersionOffset, qcow2BackingOffset, qcow2BackingLengthOffset = 4, 8, 16
	qcow2HeaderLengthOffset, qcow2V2HeaderLength                     = 100, 72
	qcow2ExtBackingFormat, qcow2ExtDataFile                          = 0xe2792aca, 0x44415441
	maxQcow2Header                                                   = 2 << 20 // the largest cluster size
)

// HasBackingFile reports whether the header of a qcow2 image names a backing file.
func HasBackingFile(path string) (bool, error) {
	refs, err := readQcow2Refs(path)
	return refs.backing != "", err
}

// HasNBDBacking reports whether a qcow2 image has the backing file that SetNBDBacking gives it.
func HasNBDBacking(path, socket, export string) (bool, error) {
	refs, err := readQcow2Refs(path)
	return slices.Contains(nbdBackingNames(socket, export), refs.backing), err
}

// readQcow2Refs returns the files that the image at path refers to. It returns the zero value for a
// file that is not qcow2.
func readQcow2Refs(path string) (qcow2Refs, error) {
	file, err := os.Open(path)
	if err != nil {
		return qcow2Refs{}, err
	}
	defer file.Close()
	header, err := io.ReadAll(io.LimitReader(file, maxQcow2Header))
	return parseQcow2Refs(header), err
}

func parseQcow2Refs(header []byte) (n qcow2Refs) {
	if len(header) < qcow2HeaderLengthOffset+4 || string(header[:4]) != qcow2Magic {
		return n
	}
	number := func(at uint64) uint64 { return uint64(binary.BigEndian.Uint32(header[at:])) }
	size := uint64(len(header))
	text := func(at, length uint64) string {
		text, _, _ := strings.Cut(string(header[min(at, size):min(min(at, size)+length, size)]), "\x00")
		return text
	}
	if at := binary.BigEndian.Uint64(header[qcow2BackingOffset:]); at != 0 {
		n.backing = text(at, number(qcow2BackingLengthOffset))
	}
	at := number(qcow2HeaderLengthOffset)
	if number(qcow2VersionOffset) == 2 {
		at = qcow2V2HeaderLength
	}
	for ; at+8 <= size && number(at) != 0; at += 8 + (number(at+4)+7)&^7 {
		switch number(at) {
		case qcow2ExtBackingFormat:
			n.backingFormat = text(at+8, number(at+4))
		case qcow2ExtDataFile:
			n.dataFile = text(at+8, number(at+4))
		}
	}
	return n
}

// errForbiddenReference means that a disk image refers to a file that its guest may not access.
var errForbiddenReference = errors.New("it refers to a file that the guest may not access")

// CheckSelfContained fails if a disk created by vmctl refers to another file. The one exception is
// the given NBD export, which SetNBDBacking makes the backing file during an instant restore.
func CheckSelfContained(path, format, allowedNBDSocket, allowedExport string) error {
	if format == "raw" {
		return nil
	}
	n, err := readQcow2Refs(path)
	if err != nil || n.dataFile == "" && (n.backing == "" || slices.Contains(nbdBackingNames(allowedNBDSocket, allowedExport), n.backing)) {
		return err
	}
	return fmt.Errorf("disk %s: %w, %.200q; if you did not add this reference, the guest's QEMU did: restore a snapshot",
		path, errForbiddenReference, n.backing+n.dataFile)
}

// ReferencedFiles lists the other files that a user-supplied disk needs.
type ReferencedFiles struct {
	ReadOnly []string // opened read-only: backing files and their data files
	Writable []string // opened read-write: the disk's external data file
}

// ResolveReferencedFiles walks the backing chain of the disk at diskPath and returns the files that
// the disk needs. Each file must be in the disk's directory, or be world-readable and opened
// read-only. No file may be listed in otherDisks. A missing file ends the chain without an error;
// opening the disk reports it later.
func ResolveReferencedFiles(diskPath, format string, otherDisks []string) (deps ReferencedFiles, err error) {
	for path := diskPath; format != "raw" && path != ""; {
		n, err := readQcow2Refs(path)
		if errors.Is(err, os.ErrNotExist) {
			break
		}
		if err == nil && len(deps.ReadOnly) == maxBackingFiles {
			err = fmt.Errorf("disk %s has more than %d backing files", diskPath, maxBackingFiles)
		}
		if err != nil {
			return deps, err
		}
		base, err := resolveReference(diskPath, path, n.backing, true, otherDisks)
		data, dataErr := resolveReference(diskPath, path, n.dataFile, path != diskPath, otherDisks)
		if err := errors.Join(err, dataErr); err != nil {
			return deps, err
		}
		if data != "" && path == diskPath {
			deps.Writable = append(deps.Writable, data)
		} else if data != "" {
			deps.ReadOnly = append(deps.ReadOnly, data)
		}
		if base != "" {
			deps.ReadOnly = append(deps.ReadOnly, base)
		}
		path, format = base, n.backingFormat
	}
	return deps, nil
}

// resolveReference returns the path of the file called name in the header of image, which is a
// layer of disk's backing chain. It fails if the guest may not access that file.
func resolveReference(disk, image, name string, readOnly bool, otherDisks []string) (path string, err error) {
	if path = name; name == "" {
		return "", nil
	}
	refuse := func(remedy string) error {
		return fmt.Errorf("disk %s: %w, %.200q: %s", disk, errForbiddenReference, path, remedy)
	}
	if strings.HasPrefix(name, "file:/") { // QEMU would look for a relative name in its working directory
		name = strings.TrimPrefix(name, "file:")
		path = name
	}
	if protocol, _, found := strings.Cut(name, ":"); found && !strings.Contains(protocol, "/") {
		return "", refuse("point it at a regular file with `qemu-img rebase`")
	}
	if !filepath.IsAbs(name) {
		// Do not use filepath.Join, which would remove ".." before the symlinks in front of it are
		// resolved.
		path = filepath.Dir(image) + "/" + name
	}
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return path, nil
	}
	other, conflictErr := FindSameFile(path, otherDisks)
	switch err = errors.Join(err, conflictErr); {
	case err != nil:
		return "", err
	case other != "":
		return "", refuse("it is the disk of a guest")
	case !info.Mode().IsRegular():
		return "", refuse("it is not a regular file")
	case !InSameDirectory(path, disk) && (!readOnly || info.Mode()&0o004 == 0):
		return "", refuse("move it to the disk's directory, or make a backing file world-readable: chmod a+r")
	}
	return path, nil
}

// InSameDirectory reports whether two paths are in the same directory.
func InSameDirectory(a, b string) bool {
	dir := func(path string) os.FileInfo {
		parent, _ := filepath.Split(path)
		info, _ := os.Stat(parent + ".")
		return info
	}
	return os.SameFile(dir(a), dir(b))
}
