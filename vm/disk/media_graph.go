package disk

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// File is a regular file of this host, or the part of an archive that holds one.
type File struct {
	Path         string
	Offset, Size int64
	// Info identifies the file at Path as it was when its header was read.
	Info os.FileInfo
}

// Stat returns the regular file at path.
func Stat(path string) (File, error) {
	info, err := os.Stat(path) // opening a pipe would block
	if err != nil {
		return File{}, err
	}
	if !info.Mode().IsRegular() {
		return File{}, fmt.Errorf("%s is not a regular file", path)
	}
	return File{Path: path, Size: info.Size(), Info: info}, nil
}

// InArchive reports whether the file is only a part of the one at Path.
func (f File) InArchive() bool { return f.Offset != 0 || f.Size != f.Info.Size() }

// open fails if the file was replaced or changed since Stat: its header may name other files by now.
func (f File) open() (*os.File, error) {
	file, err := os.OpenFile(f.Path, os.O_RDONLY|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	now, err := file.Stat()
	if err == nil && (!os.SameFile(now, f.Info) || now.Size() != f.Info.Size() || !now.ModTime().Equal(f.Info.ModTime())) {
		err = fmt.Errorf("%s has changed while it was read: stop whatever writes to it, and try again", f.Path)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// Read calls read with the content of the file.
func (f File) Read(read func(*io.SectionReader) error) error {
	file, err := f.open()
	if err != nil {
		return err
	}
	defer file.Close()
	return read(io.NewSectionReader(file, f.Offset, f.Size))
}

// Extent is one file of a VMDK.
type Extent struct {
	File
	Type           string // FLAT, SPARSE, VMFSSPARSE or SESPARSE
	Sectors, Start int64  // Start is the first sector in a FLAT file
}

// Source is an untrusted image with every file that it consists of. qemu-img gets all of them
// with their formats, so it probes nothing and follows no name that it finds in an image.
type Source struct {
	File
	Format string
	// Extents hold the data of a VMDK. qemu-img reads a descriptor that is made of them, not File.
	Extents []Extent
	// Backing is the image that this one is an overlay of, or nil.
	Backing *Source

	window window // the part of the disk that qemu-img sees
}

// Files returns the paths of all files that a copy reads, the image itself first.
func (s Source) Files() (paths []string) {
	seen := map[string]bool{}
	add := func(f File) {
		if !seen[f.Path] {
			seen[f.Path], paths = true, append(paths, f.Path)
		}
	}
	for layer := &s; layer != nil; layer = layer.Backing {
		add(layer.File)
		for _, e := range layer.Extents {
			add(e.File)
		}
	}
	return paths
}

// graph is a Source as one run of qemu-img sees it: a json: name, and the open files it inherits.
type graph struct {
	name  string
	files []*os.File
	paths []string // of files, for messages
}

func openGraph(s Source) (*graph, error) {
	g := &graph{}
	options, err := g.options(s)
	if err != nil {
		g.close()
		return nil, err
	}
	name, _ := json.Marshal(s.window.options(options)) // of strings and numbers
	g.name = "json:" + string(name)
	return g, nil
}

func (g *graph) close() {
	for _, file := range g.files {
		_ = file.Close() // only read
	}
}

// inheritedName is what qemu-img calls the file at an index of graph.files.
func inheritedName(i int) string { return "/proc/self/fd/" + strconv.Itoa(3+i) }

func (g *graph) inherit(file *os.File, path string) string {
	g.files, g.paths = append(g.files, file), append(g.paths, path)
	return inheritedName(len(g.files) - 1)
}

// explain puts the paths of the files into a message of qemu-img.
func (g *graph) explain(message string) string {
	var pairs []string
	for i := len(g.paths) - 1; i >= 0; i-- { // 30 before 3
		pairs = append(pairs, inheritedName(i), g.paths[i])
	}
	return strings.NewReplacer(pairs...).Replace(message)
}

func (g *graph) options(s Source) (map[string]any, error) {
	open := s.open
	if len(s.Extents) > 0 {
		open = func() (*os.File, error) { return g.descriptor(s.Extents) }
	}
	opened, err := open()
	if err != nil {
		return nil, err
	}
	file := map[string]any{"driver": "file", "filename": g.inherit(opened, s.Path)}
	if len(s.Extents) == 0 && s.InArchive() {
		file = map[string]any{"driver": "raw", "offset": s.Offset, "size": s.Size, "file": file}
	}
	options := map[string]any{"driver": s.Format, "file": file}
	switch s.Format {
	case "vpc": // else a disk ends where its cylinders do
		options["force_size_calc"] = "current_size"
	case "qcow2", "qed", "vmdk":
		options["backing"] = nil
		if s.Backing != nil {
			options["backing"], err = g.options(*s.Backing)
		}
	}
	return options, err
}

// maxInherited keeps a VMDK of many extents within qemu-img's 1,024 file descriptors: an
// inherited file takes two of them.
const maxInherited = 100

// descriptor writes a VMDK descriptor into memory. All get the same CID, which QEMU requires of
// an overlay and its parent; package image has compared the real ones.
func (g *graph) descriptor(extents []Extent) (*os.File, error) {
	text := []byte("# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=1\ncreateType=\"twoGbMaxExtentSparse\"\n")
	for _, e := range extents {
		name := e.Path
		if len(g.files) < maxInherited || len(name) > 511 || !strings.HasPrefix(name, "/") || strings.ContainsAny(name, "\"\r\n") {
			file, err := e.open()
			if err != nil {
				return nil, err
			}
			name = g.inherit(file, e.Path)
		}
		text = fmt.Appendf(text, "RW %d %s \"%s\"", e.Sectors, e.Type, name)
		if e.Type == "FLAT" {
			text = fmt.Appendf(text, " %d", e.Start)
		}
		text = append(text, '\n')
	}
	if len(text) >= 1<<20 { // QEMU would ignore the rest
		return nil, errors.New("the VMDK has too many extents")
	}
	fd, err := unix.MemfdCreate("descriptor.vmdk", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a VMDK descriptor: %w", err)
	}
	file := os.NewFile(uintptr(fd), "descriptor.vmdk")
	if _, err := file.Write(text); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}
