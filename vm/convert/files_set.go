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

// What is wrong with the files of a guest. Test with errors.Is.
var (
	// FilesErrBad: they cannot be used.
	FilesErrBad = errors.New("not a usable guest")
	// ErrOutside: something leads out of them.
	ErrOutside = errors.New("it leads out of the guest's own files")
	// ErrPacked: a disk has to be unpacked first; see Unpack.
	ErrPacked = errors.New("it is packed")
)

const (
	mostMembers = 10_000   // of an archive, or a directory
	mostSmall   = 16 << 20 // bytes of all that is kept in memory
)

// member is one file of a set: a part of a file of this host, or of an archive that is packed.
type member struct {
	path         string // empty: it is not unpacked yet
	offset, size int64
	link         bool
	text         []byte // of a small one that is packed
	squeezed     bool   // by the archive; see Unpack
}

// Set is the files of one guest.
type Set struct {
	// Path is what the user has named.
	Path string
	// Beside is a directory of which the user says that a description may name files in it.
	Beside string

	dir     string // that of the description, if the files are in one
	members map[string]member
	archive string            // zip, or the packing of a tar; empty: none that has to be unpacked
	partial bool              // there may be more members, behind those that were read
	about   string            // the description's name; empty: there is none
	disk    string            // the only disk, if there is no description
	plain   map[string]member // disks that were packed by themselves
}

// kinds end the names of descriptions, the best first.
var kinds = []string{".ovf", ".vmx", ".vbox", ".conf", ".xml"}

// Open looks what is at a path.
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
		if !tarred { // one disk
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

// openDirectory takes the files of a directory. about is the description; empty: the only one.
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
	clear(s.members) // looked for when they are needed
	return err
}

// findAbout finds the description, or the only disk, among the members.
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

// ignored are files that a Mac puts beside others.
func ignored(name string) bool { return strings.HasPrefix(path.Base(name), "._") }

// Description is the text that describes the guest; an empty name: there is none, but only a disk.
func (s *Set) Description() (name string, text []byte, err error) {
	if s.about == "" {
		return "", nil, nil
	}
	text, err = s.small(path.Base(s.about))
	return path.Base(s.about), text, err
}

// Disk is the name of the only disk, if there is no description.
func (s *Set) Disk() string { return s.disk }

// small reads a file that is for people.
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

// open reads a member that is not packed by its archive.
func (m member) open() (io.ReadCloser, error) {
	file, err := os.Open(m.path)
	if err != nil {
		return nil, err
	}
	return section{io.NewSectionReader(file, m.offset, m.size), file}, nil
}

// find looks for a file by the name that a description, or an image, has for it.
func (s *Set) find(name string) (member, error) {
	m, err := s.findPlain(name)
	if plain, failed := url.PathUnescape(name); errors.Is(err, FilesErrBad) && failed == nil && plain != name { // an OVF names files by URLs
		return s.findPlain(plain)
	}
	return m, err
}

func (s *Set) findPlain(name string) (m member, err error) {
	plain := strings.ReplaceAll(name, `\`, "/") // as Windows has it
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

// outside says whether a clean relative name leads up.
func outside(name string) bool { return name == ".." || strings.HasPrefix(name, "../") }

// contains reports whether a path without links is in a directory that names may lead to.
func (s *Set) contains(real string) bool {
	for _, dir := range []string{s.dir, s.Beside} {
		if inside, err := filepath.Rel(dir, real); dir != "" && err == nil && !outside(inside) {
			return true
		}
	}
	return false
}

// look finds the real path of a file: in the directory of the description, or in the one that the
// user has named.
func (s *Set) look(name, plain string) (string, error) {
	// The last two elements find Snapshots/disk.vdi of a directory that was moved.
	base := path.Base(plain)
	tail := path.Join(path.Base(path.Dir(plain)), base)
	places := []struct{ dir, name string }{{s.dir, plain}, {s.dir, base}, {s.Beside, base}, {s.dir, tail}, {s.Beside, tail}}
	if path.IsAbs(plain) || len(plain) > 1 && plain[1] == ':' {
		// The path itself comes first, then the user's directory: a file of the same name beside
		// the description may be another disk.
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
