package disk

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
)

// errBad means that the file cannot become a disk.
var errBad = errors.New("not a usable image")

// Image is a usable image.
type Image struct {
	Path   string
	Format string // as its header has it
	Size   int64  // bytes of the disk in it
	Data   int64  // bytes that a sparse copy of it takes, about
	// Chain lists its extents and backing files, nearest first, with links resolved. A copy is
	// flat: it needs none of them.
	Chain []string

	source Source
}

// Inspect checks an image on this host, and every file that it names.
func Inspect(ctx context.Context, tool Tool, path string) (Image, error) {
	image, err := inspect(ctx, tool, path)
	if err != nil && ctx.Err() == nil && !errors.Is(err, errBad) {
		err = fmt.Errorf("%w: %w", errBad, err)
	}
	if err != nil {
		return Image{}, fmt.Errorf("image %s: %w", path, err)
	}
	return image, nil
}

func inspect(ctx context.Context, tool Tool, path string) (Image, error) {
	if !filepath.IsAbs(path) {
		return Image{}, errors.New("give its absolute path")
	}
	file, err := Stat(path)
	if err != nil {
		return Image{}, err
	}
	source, err := Resolve(file, "", nil, hostFiles{})
	if err != nil {
		return Image{}, err
	}
	if err := checkUnwrapped(source); err != nil {
		return Image{}, err
	}
	found, err := MediaTool{Path: tool.Path}.Examine(ctx, source)
	if err != nil {
		return Image{}, err
	}
	image := Image{Path: path, Format: source.Format, Size: found.Size, Data: found.Data, source: source}
	image.Chain, err = realPaths(source.Files()[1:])
	return image, err
}

func realPaths(paths []string) (real []string, err error) {
	for _, path := range paths {
		if path, err = filepath.EvalSymlinks(path); err != nil {
			return nil, err
		}
		real = append(real, path)
	}
	return real, nil
}

// CopyTo creates the disk of a request with the content of the image. The zero Image leaves the
// disk empty. The copy stops before it fills the file system.
func (i Image) CopyTo(ctx context.Context, tool Tool, r Request) error {
	if i.Path == "" {
		return tool.Create(ctx, r)
	}
	if r.Size != 0 && r.Size < i.Size {
		return fmt.Errorf("create disk %s: %w: image %s has %d bytes, the disk would have %d", r.Path, ErrShrink, i.Path, i.Size, r.Size)
	}
	r.Size = max(r.Size, i.Size)
	r.Fill = func(ctx context.Context, path string) error {
		return MediaTool{Path: tool.Path}.Convert(ctx, i.source, path, r.Format, func(float64) {})
	}
	return tool.Create(ctx, r)
}

// hostFiles lets a local image name any regular file of this host, but no protocol.
type hostFiles struct{}

func (hostFiles) Extent(of File, name string) (File, error) {
	if !filepath.IsAbs(name) {
		name = filepath.Dir(of.Path) + "/" + name // not cleaned: links count before ".."
	}
	return Stat(name)
}

func (h hostFiles) Backing(of File, name string) (File, error) {
	name, isFile := strings.CutPrefix(name, "file:")
	if protocol, _, found := strings.Cut(name, ":"); found && !isFile && !strings.Contains(protocol, "/") {
		return File{}, fmt.Errorf("%.200q is no path of this host: have the image name a plain file, with `qemu-img rebase -u`", name)
	}
	return h.Extent(of, name)
}
