package convert

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/disk"
)

// Errors about the files of a guest. Test for them with errors.Is.
var (
	// ErrInvalidImportSource means that the files cannot be imported.
	ErrInvalidImportSource = errors.New("not a usable guest")
	// ErrOutsideImportSource means that a filename or link leads outside the guest's files.
	ErrOutsideImportSource = errors.New("it leads outside the guest's own files")
	// ErrCompressed means that a disk must be decompressed first; see ImportSource.Unpack.
	ErrCompressed = errors.New("it is compressed")
)

const (
	maxMembers       = 10_000   // files in an archive or directory
	maxMetadataBytes = 16 << 20 // total bytes of metadata files held in memory
)

// member is one file of an ImportSource: a range of a file on this host, or an entry of a compressed
// archive.
type member struct {
	path         string // empty until it is unpacked
	offset, size int64
	link         bool
	text         []byte // contents of a compressed metadata file
	compressed   bool   // the enclosing archive compresses this file; see ImportSource.Unpack
}

// ImportSource is the set of files of one guest to import: a directory, an archive or a single disk.
type ImportSource struct {
	// Path is the file or directory that the user named.
	Path string
	// DiskDir is an optional second directory, named by the user, that may hold the guest's disks.
	DiskDir string
	// GuestDisks lists the disks of this host's guests, which the source may not name.
	GuestDisks []string
	// HyperVSettings names the file of a Hyper-V export that has the guest's settings, in a format that is not documented.
	HyperVSettings string

	dir          string // directory of the VM description (.ovf, .vmx, ...); empty for an archive
	members      map[string]member
	archive      string            // "zip" or the compression of a tar; empty if nothing needs unpacking
	partial      bool              // the archive was not scanned to its end, so members may be incomplete
	description  string            // name of the description; empty if there is none
	disk         string            // the only disk, if there is no description
	decompressed map[string]member // decompressed copies of individually compressed disks
}

// descriptionExtensions lists the filename extensions of VM descriptions, in order of preference.
var descriptionExtensions = []string{".ovf", ".vmx", ".vbox", ".conf", ".xml"}

// OpenImportSource finds the files of the guest at sourcePath. extraDiskDir optionally names another
// directory that holds disks; it is ignored for a downloaded guest.
func OpenImportSource(ctx context.Context, sourcePath, extraDiskDir string) (*ImportSource, error) {
	s := &ImportSource{Path: sourcePath, members: map[string]member{}}
	if extraDiskDir != "" && !disk.IsDownloadedImage(sourcePath) {
		real, err := filepath.EvalSymlinks(extraDiskDir)
		if err != nil {
			return nil, err
		}
		s.DiskDir = real
	}
	info, err := os.Stat(sourcePath)
	if err != nil {
		return nil, err
	}
	switch {
	case info.IsDir():
		err = s.openDirectory(sourcePath, "")
	case info.Mode().Type() == fs.ModeDevice:
		s.disk = filepath.Base(sourcePath)
	case !info.Mode().IsRegular():
		err = fmt.Errorf("%w: it is neither a file nor a directory nor a block device", ErrInvalidImportSource)
	default:
		err = s.openFile(ctx, sourcePath, info.Size())
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *ImportSource) openFile(ctx context.Context, name string, size int64) error {
	file, err := os.Open(name)
	if err != nil {
		return err
	}
	defer file.Close()
	start := make([]byte, 512)
	n, err := io.ReadFull(file, start)
	if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: it is empty", ErrInvalidImportSource)
	}
	start = start[:n]
	base := filepath.Base(name)
	switch compression := detectCompression(start); {
	case slices.Contains(descriptionExtensions, strings.ToLower(filepath.Ext(name))):
		return s.openDirectory(filepath.Dir(name), base)
	case isTar(start):
		if _, err := file.Seek(0, io.SeekStart); err != nil {
			return err
		}
		if err := s.indexTar(file, name, size); err != nil {
			return err
		}
	case bytes.HasPrefix(start, []byte("PK\x03\x04")):
		if err := s.indexZip(file, name, size); err != nil {
			return err
		}
	case compression != "":
		s.archive = compression
		isArchive, err := s.scanCompressedTar(ctx)
		if err != nil {
			return err
		}
		if !isArchive { // a single compressed disk
			s.archive = ""
			s.disk = base
			s.members[base] = member{path: name, size: size}
			return nil
		}
	default:
		real, err := filepath.EvalSymlinks(name)
		if err != nil {
			return err
		}
		s.dir, s.disk = filepath.Dir(real), filepath.Base(real)
		return nil
	}
	return s.findDescription()
}

// openDirectory makes dir the source of the guest's files. description is the filename of the VM
// description. If it is empty, openDirectory searches dir, which must then hold only one guest.
func (s *ImportSource) openDirectory(dir, description string) (err error) {
	if s.dir, err = filepath.EvalSymlinks(dir); err != nil {
		return err
	}
	if s.description = description; description != "" {
		return nil
	}
	list, err := os.Open(s.dir)
	if err != nil {
		return err
	}
	defer list.Close()
	entries, err := list.ReadDir(maxMembers)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	for _, entry := range entries {
		if !entry.IsDir() {
			s.members[entry.Name()] = member{}
		}
	}
	err = s.findDescription()
	clear(s.members) // files in a directory are looked up on demand
	return err
}

// findDescription searches the source's files for a VM description, such as an OVF or VMX file. If
// there is none, the source must hold exactly one disk image, which is then used.
func (s *ImportSource) findDescription() error {
	var disks []string
	found := map[string][]string{}
	for name := range s.members {
		kind := strings.ToLower(path.Ext(name))
		switch {
		case isAppleDouble(name):
		case kind == ".vmcx":
			s.HyperVSettings = name
		case slices.Contains(descriptionExtensions, kind):
			found[kind] = append(found[kind], name)
		case slices.Contains([]string{".vmdk", ".vhd", ".vhdx", ".vdi", ".qcow2", ".img", ".raw"}, kind):
			disks = append(disks, name)
		}
	}
	for _, kind := range descriptionExtensions {
		if list := found[kind]; len(list) > 1 {
			slices.Sort(list)
			return fmt.Errorf("%w: it has %d guests: name the file of one of them, such as %s", ErrInvalidImportSource, len(list), list[0])
		} else if len(list) == 1 {
			s.description = list[0]
			return nil
		}
	}
	if len(disks) != 1 {
		return fmt.Errorf("%w: it has no description of a guest (a file that ends in %s), and %d disks",
			ErrInvalidImportSource, strings.Join(descriptionExtensions, ", "), len(disks))
	}
	s.disk = disks[0]
	return nil
}

// isAppleDouble reports whether name is one of the "._" files that macOS puts next to other files.
func isAppleDouble(name string) bool { return strings.HasPrefix(path.Base(name), "._") }

// ReadVMDescription returns the filename and text of the guest's description, such as an OVF or VMX
// file. The filename is empty if the source is just a disk image.
func (s *ImportSource) ReadVMDescription() (name string, text []byte, err error) {
	if s.description == "" {
		return "", nil, nil
	}
	text, err = s.readText(path.Base(s.description))
	return path.Base(s.description), text, err
}

// ReadProxmoxFirewall returns the .fw file beside the description, or nil if none can be read.
func (s *ImportSource) ReadProxmoxFirewall() []byte {
	name := path.Base(s.description)
	name = strings.TrimSuffix(name, path.Ext(name)) + ".fw"
	if m, err := s.find(name); err != nil || (m.compressed && m.text == nil) {
		return nil
	}

	text, err := s.readText(name)
	if err != nil {
		return nil
	}
	return text
}

// StandaloneDiskName returns the filename of the disk image if the source is a single disk without
// a VM description, and "" otherwise.
func (s *ImportSource) StandaloneDiskName() string { return s.disk }

// readText reads a small text file of the source: a VM description or an OVF manifest.
func (s *ImportSource) readText(name string) ([]byte, error) {
	m, err := s.find(name)
	if err != nil {
		return nil, err
	}
	if m.text != nil {
		return m.text, nil
	}
	r, err := m.open()
	if err != nil {
		return nil, err
	}
	defer r.Close()
	text, err := io.ReadAll(io.LimitReader(r, maxDescriptionSize+1))
	if err == nil && len(text) > maxDescriptionSize {
		err = fmt.Errorf("%w: the text file %s has more than %d MiB", ErrInvalidImportSource, name, maxDescriptionSize>>20)
	}
	return text, err
}

type sectionReadCloser struct {
	io.Reader
	io.Closer
}

// open opens a member that is not compressed by its archive.
func (m member) open() (io.ReadCloser, error) {
	file, err := os.Open(m.path)
	if err != nil {
		return nil, err
	}
	return sectionReadCloser{io.NewSectionReader(file, m.offset, m.size), file}, nil
}

// find looks up one of the source's files by the name that the VM description or a disk image's
// header uses for it.
func (s *ImportSource) find(name string) (member, error) {
	if device := s.findDevice(name); device != "" {
		return member{path: device}, nil
	}
	m, err := s.findLiteral(name)
	unescaped, unescapeErr := url.PathUnescape(name) // OVF refers to files by URL
	if errors.Is(err, ErrInvalidImportSource) && unescapeErr == nil && unescaped != name {
		return s.findLiteral(unescaped)
	}
	return m, err
}

func (s *ImportSource) findLiteral(name string) (m member, err error) {
	slashed := strings.ReplaceAll(name, `\`, "/") // Windows path separators
	if s.dir == "" {
		from := path.Dir(s.description)
		slashed = path.Join(from, slashed)
		m, exists := s.members[slashed]
		switch {
		case path.IsAbs(slashed) || escapesRoot(slashed):
			return m, fmt.Errorf("%w: %.100q", ErrOutsideImportSource, name)
		case !exists && s.partial:
			return member{compressed: true}, nil
		case !exists:
			return m, fmt.Errorf("%w: the file %.100q is not in it", ErrInvalidImportSource, name)
		case m.link:
			return m, fmt.Errorf("%w: %.100q is a link", ErrOutsideImportSource, name)
		}
		return m, nil
	}
	if disk.IsDownloadedImage(s.Path) && name != filepath.Base(s.Path) && name != s.disk && !strings.HasSuffix(name, ".mf") {
		return m, fmt.Errorf("%w, and this one refers to %.200q; download an archive that contains all the files", disk.ErrDownloadNotStandalone, name)
	}
	real, err := s.locate(name, slashed)
	if err != nil {
		return m, err
	}
	info, err := os.Stat(real)
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%w: %s is not a regular file", ErrInvalidImportSource, real)
	}
	if err != nil {
		return m, err
	}
	return member{path: real, size: info.Size()}, nil
}

// escapesRoot reports whether a clean relative path leads to a parent directory.
func escapesRoot(name string) bool { return name == ".." || strings.HasPrefix(name, "../") }

// contains reports whether real, a path with symlinks resolved, is inside the VM description's
// directory or DiskDir. An import may read files only from these two directories.
func (s *ImportSource) contains(real string) bool { return s.scope().Contains(real) }

// locate returns the real path of a file in the description's directory or in DiskDir.
func (s *ImportSource) locate(name, slashed string) (string, error) {
	// The guest's files may have been moved since the description was written. Also try the
	// filename alone, and the last two path elements, such as Snapshots/disk.vdi.
	base := path.Base(slashed)
	tail := path.Join(path.Base(path.Dir(slashed)), base)
	candidates := []struct{ dir, name string }{{s.dir, slashed}, {s.dir, base}, {s.DiskDir, base}, {s.dir, tail}, {s.DiskDir, tail}}
	if path.IsAbs(slashed) || len(slashed) > 1 && slashed[1] == ':' {
		// For an absolute path, try the path itself, then DiskDir, and only then the description's
		// directory. A file of the same name next to the description may be a different disk.
		candidates[1], candidates[2] = candidates[2], candidates[1]
		if real, err := filepath.EvalSymlinks(slashed); err == nil && path.IsAbs(slashed) && s.contains(real) {
			return real, nil
		}
		if inside, err := filepath.Rel(s.dir, slashed); err == nil && path.IsAbs(slashed) && !escapesRoot(inside) {
			candidates[0].name = inside
		} else {
			candidates = candidates[1:]
		}
	}
	escaped := ""
	for _, p := range candidates {
		if p.dir == "" {
			continue
		}
		real, err := filepath.EvalSymlinks(filepath.Join(p.dir, p.name))
		if err != nil {
			continue
		}
		if s.contains(real) {
			return real, nil
		}
		escaped = real
	}
	if escaped != "" {
		return "", fmt.Errorf("%w: %.200q is %s", ErrOutsideImportSource, name, escaped)
	}
	if _, err := os.Stat(slashed); err == nil && path.IsAbs(slashed) {
		return "", fmt.Errorf("%w: %.200q is in another directory", ErrOutsideImportSource, name)
	}
	if proxmoxVolume.MatchString(base) {
		return "", fmt.Errorf("%w: the volume %.200q is not there: give --disk-dir /dev/VG for LVM, after `lvchange -ay -K VG/%s`, "+
			"or --disk-dir /dev/zvol/DATASET for ZFS", ErrInvalidImportSource, name, base)
	}
	return "", fmt.Errorf("%w: the file %.200q is not there", ErrInvalidImportSource, name)
}
