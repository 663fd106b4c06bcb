package disk

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/vm/sandbox"
)

// SourceImageFile is a regular file on this host, or a member stored at an offset in an archive.
type SourceImageFile struct {
	Path         string
	Offset, Size int64
	// Info identifies the file at Path as it was when its header was read.
	Info os.FileInfo
	// UnpackedFrom is the compressed file of which this is a temporary copy, or "".
	UnpackedFrom string

	sectorsChanged int64 // of a block device, which has no time of modification
}

// StatSourceDevice returns the block device at path, unless it is mounted or part of another device.
func StatSourceDevice(path string) (SourceImageFile, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|unix.O_EXCL, 0)
	if errors.Is(err, unix.EBUSY) {
		return SourceImageFile{}, fmt.Errorf("%s is in use on this host: unmount it, or import a snapshot of it", path)
	} else if err != nil {
		return SourceImageFile{}, err
	}
	defer file.Close()
	info, err := file.Stat()
	size, seekErr := file.Seek(0, io.SeekEnd)
	return SourceImageFile{Path: path, Size: size, Info: info, sectorsChanged: SectorsChanged(path)}, cmp.Or(err, seekErr)
}

// IsDevice reports whether f is a block device.
func (f SourceImageFile) IsDevice() bool { return f.Info.Mode().Type() == os.ModeDevice }

// StatSourceImageFile returns the regular file at path.
func StatSourceImageFile(path string) (SourceImageFile, error) {
	info, err := os.Stat(path) // opening a pipe would block
	if err != nil {
		return SourceImageFile{}, err
	}
	if !info.Mode().IsRegular() {
		return SourceImageFile{}, fmt.Errorf("%s is not a regular file", path)
	}
	return SourceImageFile{Path: path, Size: info.Size(), Info: info}, nil
}

// InArchive reports whether f covers only part of the file at Path.
func (f SourceImageFile) InArchive() bool {
	return f.Offset != 0 || f.Size != f.Info.Size() && !f.IsDevice()
}

// open fails if the file was replaced or modified since StatSourceImageFile, because its header may now refer to
// other files.
func (f SourceImageFile) open() (*os.File, error) {
	file, err := os.OpenFile(f.Path, os.O_RDONLY|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	now, err := file.Stat()
	if err == nil && (!os.SameFile(now, f.Info) || now.Size() != f.Info.Size() || !now.ModTime().Equal(f.Info.ModTime()) ||
		f.IsDevice() && SectorsChanged(f.Path) != f.sectorsChanged) {
		err = fmt.Errorf("%s has changed while it was read: stop whatever writes to it, and try again", f.Path)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// WithReader calls read with the content of the file.
func (f SourceImageFile) WithReader(read func(*io.SectionReader) error) error {
	file, err := f.open()
	if err != nil {
		return err
	}
	defer file.Close()
	return read(io.NewSectionReader(file, f.Offset, f.Size))
}

// VMDKExtent is one file of a VMDK.
type VMDKExtent struct {
	SourceImageFile
	Type           string // FLAT, SPARSE, VMFSSPARSE or SESPARSE
	Sectors, Start int64  // Start is the first sector in a FLAT file
}

// SourceImage is an untrusted image together with every file it consists of. qemu-img is given all
// the files and their formats explicitly, so it probes nothing and follows no filename found in an
// image.
type SourceImage struct {
	SourceImageFile
	Format string
	// Extents lists the files that hold the data of a VMDK. If there are any, qemu-img reads a
	// descriptor generated from this list instead of the image's own descriptor.
	Extents []VMDKExtent
	// Backing is the backing image, or nil.
	Backing *SourceImage

	window window // the byte range of the disk that qemu-img sees
}

// Files returns the paths of all files that a copy reads, the image itself first.
func (s SourceImage) Files() (paths []string) {
	for _, f := range s.files() {
		paths = append(paths, f.Path)
	}
	return paths
}

func (s SourceImage) files() (files []SourceImageFile) {
	seen := map[string]bool{}
	add := func(f SourceImageFile) {
		if !seen[f.Path] {
			seen[f.Path] = true
			files = append(files, f)
		}
	}
	for layer := &s; layer != nil; layer = layer.Backing {
		add(layer.SourceImageFile)
		for _, e := range layer.Extents {
			add(e.SourceImageFile)
		}
	}
	return files
}

// CheckUnchanged fails if something has written to a file of s since it was found.
func (s SourceImage) CheckUnchanged() error {
	for _, f := range s.files() {
		err := f.WithReader(func(*io.SectionReader) error { return nil })
		if err != nil {
			return err
		}
	}
	return nil
}

// graph is the block graph of a SourceImage for one qemu-img run: a json: filename and the open files
// that the process inherits.
type graph struct {
	name  string
	files []*os.File
	paths []string // paths of files, for error messages
	named []string // extents that qemu-img opens by path
}

func openGraph(s SourceImage) (*graph, error) {
	g := &graph{}
	options, err := g.options(s)
	if err != nil {
		g.close()
		return nil, err
	}
	name, _ := json.Marshal(s.window.options(options)) // strings and numbers cannot fail to marshal
	g.name = "json:" + string(name)
	return g, nil
}

func (g *graph) close() {
	for _, file := range g.files {
		_ = file.Close() // opened read-only
	}
}

func (g *graph) inherit(file *os.File, path string) string {
	g.files, g.paths = append(g.files, file), append(g.paths, path)
	return sandbox.InheritedPath(len(g.files) - 1)
}

// restorePaths replaces the /proc/self/fd names in a qemu-img message with the real paths.
func (g *graph) restorePaths(message string) string {
	var pairs []string
	for i := len(g.paths) - 1; i >= 0; i-- { // replace fd 30 before fd 3
		pairs = append(pairs, sandbox.InheritedPath(i), g.paths[i])
	}
	return strings.NewReplacer(pairs...).Replace(message)
}

func (g *graph) options(s SourceImage) (map[string]any, error) {
	open := s.open
	if len(s.Extents) > 0 {
		open = func() (*os.File, error) { return g.descriptor(s.Extents) }
	}
	opened, err := open()
	if err != nil {
		return nil, err
	}
	file := map[string]any{"driver": "file", "filename": g.inherit(opened, s.Path)}
	if len(s.Extents) == 0 && s.IsDevice() {
		file["driver"] = "host_device"
	}
	if len(s.Extents) == 0 && s.InArchive() {
		file = map[string]any{"driver": "raw", "offset": s.Offset, "size": s.Size, "file": file}
	}
	options := map[string]any{"driver": s.Format, "file": file}
	switch s.Format {
	case "vpc": // otherwise the size is derived from the CHS geometry
		options["force_size_calc"] = "current_size"
	case "qcow2", "qed", "vmdk":
		options["backing"] = nil
		if s.Backing != nil {
			options["backing"], err = g.options(*s.Backing)
		}
	}
	return options, err
}

// maxInherited limits how many extent files of a VMDK are passed to qemu-img as open file
// descriptors. Further extents are passed by path. qemu-img may have only 1,024 descriptors, and
// needs two for each inherited file.
const maxInherited = 100

// descriptor generates a VMDK descriptor in a memfd. All descriptors get the same content ID (CID),
// because QEMU requires an overlay's parent CID to match its base. ResolveSourceImage has already
// compared the real CIDs.
func (g *graph) descriptor(extents []VMDKExtent) (*os.File, error) {
	text := []byte("# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=1\ncreateType=\"twoGbMaxExtentSparse\"\n")
	for _, e := range extents {
		name := e.Path
		if len(g.files) < maxInherited || len(name) > 511 || !strings.HasPrefix(name, "/") || strings.ContainsAny(name, "\"\r\n") {
			file, err := e.open()
			if err != nil {
				return nil, err
			}
			name = g.inherit(file, e.Path)
		} else {
			g.named = append(g.named, name)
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
	return memoryFile("descriptor.vmdk", text)
}
