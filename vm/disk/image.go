package disk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/sandbox"
)

// errBadImage means that a file cannot be used to create a disk.
var errBadImage = errors.New("not a usable image")

// Image describes a validated disk image.
type Image struct {
	Path     string
	Format   string // from the header
	Size     int64  // virtual size in bytes
	DataSize int64  // estimated size of a sparse copy in bytes
	// ReferencedPaths lists the paths of the image's VMDK extent files and backing files, nearest first, with
	// symlinks resolved. A copy of the image is flattened and needs none of them.
	ReferencedPaths []string

	source SourceImage
	// isGuestDisk rules out shared blocks, which would undo the preallocation that the other guest may have.
	isGuestDisk bool
}

// InspectImage validates an image on this host and every file that it refers to. Those must be in its Scope.
func InspectImage(ctx context.Context, tool QEMUImg, path string, guestDisks ...string) (Image, error) {
	image, err := inspect(ctx, tool, path, "", scopeOf(path, guestDisks))
	if err != nil && ctx.Err() == nil && !errors.Is(err, errBadImage) && !errors.Is(err, sandbox.ErrRequired) {
		err = fmt.Errorf("%w: %w", errBadImage, err)
	}
	if err != nil {
		return Image{}, fmt.Errorf("image %s: %w", path, err)
	}

	guestDisk, err := FindSameFile(path, guestDisks)
	image.isGuestDisk = guestDisk != ""
	return image, err
}

// resolveInScope finds the files of an image on this host.
func resolveInScope(path, format string, scope Scope) (SourceImage, error) {
	if !filepath.IsAbs(path) {
		return SourceImage{}, errors.New("the path must be absolute")
	}
	file, err := StatSourceImageFile(path)
	if err != nil {
		return SourceImage{}, err
	}
	source, err := ResolveSourceImage(file, format, nil, hostFiles{scope.Check})
	if err != nil {
		return SourceImage{}, err
	}
	return source, cmp.Or(scope.CheckParts(source), rejectImportOnlyFormats(source))
}

func inspect(ctx context.Context, tool QEMUImg, path, format string, scope Scope) (Image, error) {
	source, err := resolveInScope(path, format, scope)
	if err != nil {
		return Image{}, err
	}
	found, err := UntrustedImageConverter{Path: tool.Path}.CheckAndMeasure(ctx, source)
	if err != nil {
		return Image{}, err
	}
	image := Image{Path: path, Format: source.Format, Size: found.Size, DataSize: found.DataSize, source: source}
	image.ReferencedPaths, err = realPaths(source.Files()[1:])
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

// CopyTo creates the disk described by options with the contents of the image. The zero Image
// creates a blank disk. The copy fails rather than fill the file system.
func (i Image) CopyTo(ctx context.Context, tool QEMUImg, options CreateOptions) error {
	if i.Path == "" {
		return tool.Create(ctx, options)
	}
	if options.Size != 0 && options.Size < i.Size {
		return fmt.Errorf("create disk %s: %w: image %s has %d bytes, the disk would have %d", options.Path, ErrShrink, i.Path, i.Size, options.Size)
	}
	options.Size = max(options.Size, i.Size)
	options.WriteContents = func(ctx context.Context, path string) error {
		if i.Format == "raw" && options.Format == "raw" && IsLocalFile(ctx, i.source.Path) {
			return i.copyRaw(ctx, path, !options.Preallocate && !i.isGuestDisk)
		}
		return UntrustedImageConverter{Path: tool.Path}.Convert(ctx, i.source, path, options.Format, func(float64) {})
	}
	return tool.Create(ctx, options)
}

// copyRaw needs no sandbox, because it parses nothing.
func (i Image) copyRaw(ctx context.Context, path string, mayShare bool) error {
	checkUnwritten := WatchForWriters(i.source.Path)
	if err := checkUnwritten(); err != nil {
		return err
	}
	file, err := i.source.open()
	if err != nil {
		return err
	}
	defer file.Close()

	contents, err := FileContents(file, i.Size)
	if err != nil {
		return err
	}
	if !mayShare {
		contents.File = nil
	}
	if err := contents.CopyTo(ctx, path, func(int64) {}); err != nil {
		return err
	}
	return checkUnwritten()
}

// hostFiles is a BackingAndExtentResolver that lets a local image refer to the regular files that pass
// check, but not to a QEMU protocol URL such as nbd: or http:.
type hostFiles struct{ check func(path string) error }

func (h hostFiles) FindExtent(referrer SourceImageFile, name string) (SourceImageFile, error) {
	if !filepath.IsAbs(name) {
		// Do not use filepath.Join, which would remove ".." before the symlinks in front of it are
		// resolved.
		name = filepath.Dir(referrer.Path) + "/" + name
	}
	file, err := StatSourceImageFile(name)
	if err != nil {
		return file, err
	}
	return file, h.check(name)
}

func (h hostFiles) FindBacking(referrer SourceImageFile, name string) (SourceImageFile, error) {
	name, isFile := strings.CutPrefix(name, "file:")
	if protocol, _, found := strings.Cut(name, ":"); found && !isFile && !strings.Contains(protocol, "/") {
		return SourceImageFile{}, fmt.Errorf("%.200q is not a path on this host: point the image at a regular file with `qemu-img rebase -u`", name)
	}
	return h.FindExtent(referrer, name)
}

// InspectExistingDisk measures an existing disk that a guest will use directly, without a copy. It
// fails only if the disk refers to a file outside its Scope, or is or overlays a downloaded image that refers to other
// files. Any other problem is reported when the guest starts.
func InspectExistingDisk(ctx context.Context, tool QEMUImg, path, format string, guestDisks ...string) (Image, error) {
	image := Image{Path: path, Format: format}
	if IsHostDevice(path) {
		image.Size, _ = RawSize(path)
		return image, nil
	}
	if _, err := StatSourceImageFile(path); err != nil {
		return image, nil
	}
	deps, err := ResolveReferencedFiles(path, format, nil)
	referenced := slices.Concat(deps.Writable, deps.ReadOnly)
	if (err != nil || len(referenced) > 0) && IsDownloadedImage(path) {
		return Image{}, fmt.Errorf("disk %s: %w", path, ErrDownloadNotStandalone)
	}
	if errors.Is(err, errForbiddenReference) {
		return Image{}, fmt.Errorf("%w (%w)", err, ErrForeignFile)
	}
	if err != nil {
		return image, nil
	}

	scope := scopeOf(path, guestDisks)
	isOwnData := func(data string) error { return checkDataFile(path, data) }
	dataErr := checkExisting(deps.Writable, scope.Check, isOwnData)
	scope.AllowsPublic = true // guests share a base image by that means
	if err := cmp.Or(dataErr, checkExisting(deps.ReadOnly, scope.Check, scope.checkSetApart)); err != nil {
		return Image{}, fmt.Errorf("disk %s: %w", path, err)
	}

	if len(deps.ReadOnly) > 0 {
		inspected, err := inspect(ctx, tool, path, format, scope)
		switch {
		case err == nil:
			return inspected, nil
		case errors.Is(err, ErrDownloadNotStandalone), errors.Is(err, ErrForeignFile):
			return Image{}, fmt.Errorf("disk %s: %w", path, err)
		}
	}
	image.ReferencedPaths = referenced
	info, err := tool.InfoWithFormat(ctx, path, format) // opens no backing file
	if err != nil {
		return image, nil
	}
	image.Size, image.DataSize = info.VirtualSize, info.ActualSize
	if len(deps.ReadOnly) == 0 {
		image.DataSize, _ = tool.MeasureCopyBytes(ctx, path, info)
	}
	return image, nil
}

// checkExisting passes over the files that are missing, which the guest's start reports.
func checkExisting(paths []string, checkPlace, checkBelongs func(path string) error) error {
	for _, path := range paths {
		err := cmp.Or(checkPlace(path), checkBelongs(path))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}
