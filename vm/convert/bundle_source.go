package convert

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"

	"vmctl/vm/disk"
)

// ResolveDisk returns the image files of a disk that the VM description names, including extents
// and backing files. The result consists only of existing files that belong to s.
func (s *ImportSource) ResolveDisk(d Disk) (disk.SourceImage, error) {
	source, err := s.resolveDisk(d)
	if err != nil || s.dir == "" {
		return source, err
	}

	paths := source.Files()
	for _, name := range d.BackingChain() { // what has been unpacked was read too
		if m, err := s.find(name); err == nil && s.decompressed[name].path != "" {
			paths = append(paths, m.path)
		}
	}

	scope := s.scope()
	for _, path := range paths {
		isNamed := s.disk != "" && path == filepath.Join(s.dir, s.disk)
		if isNamed || !scope.Contains(path) { // the finders lead elsewhere only to a device or an unpacked copy
			continue
		}
		if err := scope.Check(path); err != nil {
			return disk.SourceImage{}, fmt.Errorf("disk %s: %w", d.File, err)
		}
	}

	if err := scope.CheckParts(source); err != nil {
		return disk.SourceImage{}, fmt.Errorf("disk %s: %w", d.File, err)
	}
	return source, nil
}

// scope returns the files that an import may read.
func (s *ImportSource) scope() disk.Scope {
	return disk.Scope{Dirs: []string{s.dir}, DiskDir: s.DiskDir, GuestDisks: s.GuestDisks, HasDescription: s.description != ""}
}

func (s *ImportSource) resolveDisk(d Disk) (_ disk.SourceImage, err error) {
	if d.File, err = s.exactName(d); err != nil {
		return disk.SourceImage{}, err
	}
	if device := s.findDevice(d.File); device != "" {
		return s.resolveDevice(d.File, device)
	}
	var chain []disk.SourceImageFile
	for _, name := range d.BackingChain() {
		file, err := s.unpackedFile(name)
		if err != nil {
			return disk.SourceImage{}, err
		}
		chain = append(chain, file)
	}
	source, err := disk.ResolveSourceImage(chain[0], d.Format, chain[1:], bundleFinder{s})
	if err != nil {
		if !errors.Is(err, ErrInvalidImportSource) && !errors.Is(err, ErrOutsideImportSource) && !errors.Is(err, disk.ErrDownloadNotStandalone) {
			err = fmt.Errorf("%w: %w", ErrInvalidImportSource, err)
		}
		return source, fmt.Errorf("disk %s: %w", d.File, err)
	}
	return source, nil
}

// resolveDevice does not probe the format, because the device's guest may have written any header.
func (s *ImportSource) resolveDevice(name, device string) (disk.SourceImage, error) {
	if name != s.disk {
		err := s.scope().CheckNoGuestDisk(device)
		if err != nil {
			return disk.SourceImage{}, fmt.Errorf("disk %s: %w", name, err)
		}
	}

	file, err := disk.StatSourceDevice(device)
	return disk.SourceImage{SourceImageFile: file, Format: "raw"}, err
}

// exactName returns the name under which a disk is looked up. Nothing tells which storage DiskDir is, so a volume with a namesake,
// such as the stale copy that a move leaves, must be in a directory that is named after its storage.
func (s *ImportSource) exactName(d Disk) (string, error) {
	if !d.HasNamesake || s.dir == "" || s.DiskDir == "" {
		return d.File, nil
	}
	exact := filepath.Join(s.DiskDir, path.Clean("/"+d.File))
	switch info, err := os.Stat(exact); {
	case err == nil && info.Mode().IsRegular():
		return exact, nil
	case err == nil || !disk.IsMissing(filepath.Join(s.dir, path.Clean("/"+d.File))):
		return d.File, nil
	}
	return "", fmt.Errorf("%w: the guest has a volume %.200q on several storages; give --disk-dir a directory in which %.200q is the right one, "+
		"or a link to its device", ErrInvalidImportSource, path.Base(d.File), d.File)
}

// CheckDistinctDisks fails if two disks with different paths resolve to the same local file. VMware
// gives the first disk on each datastore the same filename, so the guest would get one of them
// twice.
func (s *ImportSource) CheckDistinctDisks(disks []Disk) error {
	if s.dir == "" { // archive members are looked up by their full path
		return nil
	}
	names := map[string]string{}
	for _, d := range disks {
		name, nameErr := s.exactName(d)
		m, err := s.find(name)
		if d.File == "" || nameErr != nil || err != nil { // ResolveDisk reports this error
			continue
		}
		if other, taken := names[m.path]; taken && other != d.File {
			return fmt.Errorf("%w: the disks %.200q and %.200q would both be read from %s: "+
				"name the directory of the other file with --disk-dir, or give the files different names, in the description too",
				ErrInvalidImportSource, other, d.File, m.path)
		}
		names[m.path] = d.File
	}
	return nil
}

// unpackedFile finds a file that the description names. For a compressed file it returns
// ErrCompressed until Unpack has run.
func (s *ImportSource) unpackedFile(name string) (disk.SourceImageFile, error) {
	m, err := s.find(name)
	if err != nil {
		return disk.SourceImageFile{}, err
	}
	var unpackedFrom string
	if unpacked, ok := s.decompressed[name]; ok {
		unpackedFrom = m.path
		m = unpacked
	} else if m.compressed {
		return disk.SourceImageFile{}, fmt.Errorf("%s: %w", name, ErrCompressed)
	}
	if compression, err := m.compression(); err != nil {
		return disk.SourceImageFile{}, err
	} else if compression != "" {
		return disk.SourceImageFile{}, fmt.Errorf("%s: %w", name, ErrCompressed)
	}

	file, err := m.file()
	file.UnpackedFrom = unpackedFrom
	return file, err
}

func (m member) file() (disk.SourceImageFile, error) {
	if m.compressed {
		return disk.SourceImageFile{}, fmt.Errorf("%w: a disk is in several compressed files: unpack the archive first, and import the directory",
			ErrInvalidImportSource)
	}
	file, err := disk.StatSourceImageFile(m.path)
	file.Offset, file.Size = m.offset, m.size
	return file, err
}

// bundleFinder is a disk.BackingAndExtentResolver that confines the references in an image to the
// files of an ImportSource.
type bundleFinder struct{ *ImportSource }

// FindBacking looks for a backing file next to the overlay that refers to it. If the file is not
// there, FindBacking searches the same places as for a disk that the VM description names.
func (s bundleFinder) FindBacking(referrer disk.SourceImageFile, name string) (disk.SourceImageFile, error) {
	if s.dir == "" {
		return disk.SourceImageFile{}, fmt.Errorf("%w: it is an overlay of %.100q: merge the two first, and export the guest again",
			ErrInvalidImportSource, name)
	}
	name = strings.TrimPrefix(name, "file:")
	if sibling, err := filepath.EvalSymlinks(filepath.Dir(referrer.Path) + "/" + name); err == nil && !path.IsAbs(name) && s.contains(sibling) {
		return disk.StatSourceImageFile(sibling)
	}
	m, err := s.find(name)
	if err != nil {
		return disk.SourceImageFile{}, err
	}
	return m.file()
}

// FindExtent finds an extent file, which must be next to the image that refers to it.
func (s bundleFinder) FindExtent(referrer disk.SourceImageFile, name string) (disk.SourceImageFile, error) {
	if strings.ContainsAny(name, `/\:`) || name == ".." {
		return disk.SourceImageFile{}, fmt.Errorf("%w: it names the file %.100q", ErrOutsideImportSource, name)
	}
	if s.dir == "" {
		m, err := s.find(name)
		if err != nil {
			return disk.SourceImageFile{}, err
		}
		return m.file()
	}
	sibling := filepath.Join(filepath.Dir(referrer.Path), name)
	info, err := os.Lstat(sibling)
	if errors.Is(err, os.ErrNotExist) {
		return disk.SourceImageFile{}, fmt.Errorf("%w: its data file %.100q is not next to it", ErrInvalidImportSource, name)
	}
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%w: %s is a link or not a regular file", ErrOutsideImportSource, sibling)
	}
	if err != nil {
		return disk.SourceImageFile{}, err
	}
	return disk.StatSourceImageFile(sibling)
}
