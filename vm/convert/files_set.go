package convert

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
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
	// ErrBadBundle means that the files cannot be imported.
	FilesErrBad = errors.New("not a usable guest")
	// ErrOutsideBundle means that a filename or link leads outside the guest's files.
	ErrOutside = errors.New("it leads out of the guest's own files")
	// ErrCompressed means that a disk must be decompressed first; see Bundle.Unpack.
	ErrPacked = errors.New("it is packed")
)

const (
	mostMembers = 10_000   // files in an archive or directory
	mostSmall   = 16 << 20 // total bytes of metadata files held in memory
)

// member is one file of a Bundle: a range of a file on this host, or an entry of a compressed
// archive.
type member struct {
	path         string // empty until it is unpacked
	offset, size int64
	link         bool
	text         []byte // contents of a compressed metadata file
	squeezed     bool   // by the archive; see Unpack
}

// Bundle is the set of files of one guest to import: a directory, an archive or a single disk.
type Set struct {
	// Path is the file or directory that the user named.
	Path string
	// DiskDir is an extra directory, named by the user, that the description may refer to.
	Beside string

	dir     string // directory of the description; empty for an archive
	members map[string]member
	archive string            // "zip" or the compression of a tar; empty if nothing needs unpacking
	partial bool              // the scan stopped early, so more members may follow
	about   string            // name of the description; empty if there is none
	disk    string            // the only disk, if there is no description
	plain   map[string]member // decompressed copies of individually compressed disks
}

// descriptionExtensions lists the filename extensions of descriptions, in order of preference.
var kinds = []string{".ovf", ".vmx", ".vbox", ".conf", ".xml"}

// OpenBundle finds the files of the guest at name. diskDir optionally names another directory that
// holds disks; it is ignored for a downloaded guest.
func Open(ctx context.Context, name, beside string) (*Set, error) {
	s := &Set{Path: name, members: map[string]member{}}
	if beside != "" && !disk.Holds(name) {
		real, err := filepath.EvalSymlinks(beside)
		if err != nil {
			return nil, err
		}
		s.Beside = real
	}
	info, err := os.Stat(name)
	if err != nil {
		return nil, err
	}
	switch {
	case info.IsDir():
		err = s.openDirectory(name, "")
	case !info.Mode().IsRegular():
		err = fmt.Errorf("%w: it is neither a file nor a directory", FilesErrBad)
	default:
		err = s.openFile(ctx, name, info.Size())
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *Set) openFile(ctx context.Context, name string, size int64) error {
	file, err := os.Open(name)
	if err != nil {
		return err
	}
	defer file.Close()
	start := make([]byte, 512)
	n, err := io.ReadFull(file, start)
	if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: it is empty", FilesErrBad)
	}
	start = start[:n]
	base := filepath.Base(name)
	switch packing := packingOf(start); {
	case slices.Contains(kinds, strings.ToLower(filepath.Ext(name))):
		return s.openDirectory(filepath.Dir(name), base)
	case isTar(start):
		if _, err := file.Seek(0, io.SeekStart); err != nil {
			return err
		}
		if err := s.readTar(file, name, size); err != nil {
			return err
		}
	case bytes.HasPrefix(start, []byte("PK\x03\x04")):
		if err := s.readZip(file, name, size); err != nil {
			return err
		}
	case packing != "":
		s.archive = packing
		tarred, err := s.skim(ctx)
		if err != nil {
			return err
		}
		if !tarred { // a single compressed disk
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
	return s.findAbout()
}

// openDirectory uses the files of a directory. If description is empty, the directory must hold
// only one guest.
func (s *Set) openDirectory(dir, about string) (err error) {
	if s.dir, err = filepath.EvalSymlinks(dir); err != nil {
		return err
	}
	if s.about = about; about != "" {
		return nil
	}
	list, err := os.Open(s.dir)
	if err != nil {
		return err
	}
	defer list.Close()
	entries, err := list.ReadDir(mostMembers)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	for _, entry := range entries {
		if !entry.IsDir() {
			s.members[entry.Name()] = member{}
		}
	}
	err = s.findAbout()
	clear(s.members) // files in a directory are looked up on demand
	return err
}

// findDescription finds the description, or else the only disk, among the members.
func (s *Set) findAbout() error {
	var rest []string
	found := map[string][]string{}
	for name := range s.members {
		kind := strings.ToLower(path.Ext(name))
		switch {
		case ignored(name):
		case slices.Contains(kinds, kind):
			found[kind] = append(found[kind], name)
		case slices.Contains([]string{".vmdk", ".vhd", ".vhdx", ".vdi", ".qcow2", ".img", ".raw"}, kind):
			rest = append(rest, name)
		}
	}
	for _, kind := range kinds {
		if list := found[kind]; len(list) > 1 {
			slices.Sort(list)
			return fmt.Errorf("%w: it has %d guests: name the file of one of them, such as %s", FilesErrBad, len(list), list[0])
		} else if len(list) == 1 {
			s.about = list[0]
			return nil
		}
	}
	if len(rest) != 1 {
		return fmt.Errorf("%w: it has no description of a guest (a file that ends in %s), and %d disks", FilesErrBad, strings.Join(kinds, ", "), len(rest))
	}
	s.disk = rest[0]
	return nil
}

// isAppleDouble reports whether name is one of the "._" files that macOS puts next to other files.
func ignored(name string) bool { return strings.HasPrefix(path.Base(name), "._") }

// Description returns the name and text of the guest's description. The name is empty if the bundle
// is just a disk.
func (s *Set) Description() (name string, text []byte, err error) {
	if s.about == "" {
		return "", nil, nil
	}
	text, err = s.small(path.Base(s.about))
	return path.Base(s.about), text, err
}

// OnlyDisk returns the name of the single disk of a bundle that has no description.
func (s *Set) Disk() string { return s.disk }

// readText reads a description or manifest.
func (s *Set) small(name string) ([]byte, error) {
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
	text, err := io.ReadAll(io.LimitReader(r, MostText+1))
	if err == nil && len(text) > MostText {
		err = fmt.Errorf("%w: %s has more than %d MiB, and is text", FilesErrBad, name, MostText>>20)
	}
	return text, err
}

type section struct {
	io.Reader
	io.Closer
}

// open opens a member that is not compressed by its archive.
func (m member) open() (io.ReadCloser, error) {
	file, err := os.Open(m.path)
	if err != nil {
		return nil, err
	}
	return section{io.NewSectionReader(file, m.offset, m.size), file}, nil
}

// find looks up a file by the name that a description or an image uses for it.
func (s *Set) find(name string) (member, error) {
	m, err := s.findPlain(name)
	if plain, failed := url.PathUnescape(name); errors.Is(err, FilesErrBad) && failed == nil && plain != name { // OVF refers to files by URL
		return s.findPlain(plain)
	}
	return m, err
}

func (s *Set) findPlain(name string) (m member, err error) {
	plain := strings.ReplaceAll(name, `\`, "/") // Windows path separators
	if s.dir == "" {
		from := path.Dir(s.about)
		plain = path.Join(from, plain)
		m, there := s.members[plain]
		switch {
		case path.IsAbs(plain) || outside(plain):
			return m, fmt.Errorf("%w: %.100q", ErrOutside, name)
		case !there && s.partial:
			return member{squeezed: true}, nil
		case !there:
			return m, fmt.Errorf("%w: the file %.100q is not in it", FilesErrBad, name)
		case m.link:
			return m, fmt.Errorf("%w: %.100q is a link", ErrOutside, name)
		}
		return m, nil
	}
	if disk.Holds(s.Path) && name != filepath.Base(s.Path) && name != s.disk && !strings.HasSuffix(name, ".mf") {
		return m, fmt.Errorf("%w, and this one names %.200q; fetch an archive that has all files", disk.ErrFetched, name)
	}
	real, err := s.look(name, plain)
	if err != nil {
		return m, err
	}
	info, err := os.Stat(real)
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%w: %s is no file", FilesErrBad, real)
	}
	if err != nil {
		return m, err
	}
	return member{path: real, size: info.Size()}, nil
}

// escapesRoot reports whether a clean relative path leads to a parent directory.
func outside(name string) bool { return name == ".." || strings.HasPrefix(name, "../") }

// contains reports whether a path with symlinks resolved is inside one of the permitted
// directories.
func (s *Set) contains(real string) bool {
	for _, dir := range []string{s.dir, s.Beside} {
		if inside, err := filepath.Rel(dir, real); dir != "" && err == nil && !outside(inside) {
			return true
		}
	}
	return false
}

// locate returns the real path of a file in the description's directory or in DiskDir.
func (s *Set) look(name, plain string) (string, error) {
	// The last two path elements find Snapshots/disk.vdi after its directory was moved.
	base := path.Base(plain)
	tail := path.Join(path.Base(path.Dir(plain)), base)
	places := []struct{ dir, name string }{{s.dir, plain}, {s.dir, base}, {s.Beside, base}, {s.dir, tail}, {s.Beside, tail}}
	if path.IsAbs(plain) || len(plain) > 1 && plain[1] == ':' {
		// Try the path itself first and DiskDir next, because a file of the same name next to the
		// description may be a different disk.
		places[1], places[2] = places[2], places[1]
		if real, err := filepath.EvalSymlinks(plain); err == nil && path.IsAbs(plain) && s.contains(real) {
			return real, nil
		}
		if inside, err := filepath.Rel(s.dir, plain); err == nil && path.IsAbs(plain) && !outside(inside) {
			places[0].name = inside
		} else {
			places = places[1:]
		}
	}
	led := ""
	for _, p := range places {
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
		led = real
	}
	if led != "" {
		return "", fmt.Errorf("%w: %.200q is %s", ErrOutside, name, led)
	}
	if _, err := os.Stat(plain); err == nil && path.IsAbs(plain) {
		return "", fmt.Errorf("%w: %.200q is in another directory", ErrOutside, name)
	}
	return "", fmt.Errorf("%w: the file %.200q is not there", FilesErrBad, name)
}
