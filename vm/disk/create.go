package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/vm/sandbox"
)

// CreateOptions describes a disk to create.
type CreateOptions struct {
	Path   string // must not exist yet
	Format string // raw or qcow2
	Size   int64  // bytes, a multiple of 512; 0 means the size of Image

	// Image is a guest disk to copy. Its backing chain is flattened, so the new disk depends on no
	// other file. If Image is empty, the new disk is blank. qemu-img follows the references in
	// Image, so untrusted images must go through InspectImage and Image.CopyTo instead.
	Image       string
	ImageFormat string // format of Image, as reported by QEMUImg.Info
	// AllowImageWriters lets other processes open and write Image during the copy. If one does, the
	// caller must discard the new disk or copy the written blocks again.
	AllowImageWriters bool
	// WriteThrough syncs each write of the copy. Unsynced data would delay the flushes of a running
	// guest on the same file system.
	WriteThrough bool

	// WriteContents, if not nil, writes to the new disk before it gets its final name.
	WriteContents func(ctx context.Context, path string) error

	// Preallocate allocates the space now instead of when the guest writes.
	Preallocate bool
}

// Create creates a disk atomically: on error no file is left behind. The file has mode 0600 and is
// on stable storage when Create returns.
func (t QEMUImg) Create(ctx context.Context, options CreateOptions) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("create disk %s: %w", options.Path, err)
		}
	}()
	if err := checkFormat(options.Format); err != nil {
		return err
	}
	if _, err := os.Lstat(options.Path); err == nil {
		return errExists
	}
	if options.Size < 0 || options.Size%512 != 0 || options.Size == 0 && options.Image == "" {
		return fmt.Errorf("size %d is not a positive multiple of 512", options.Size)
	}
	if store := storeOf(options.Path); store != nil {
		return t.createVolume(ctx, store, options)
	}
	file, err := os.CreateTemp(filepath.Dir(options.Path), partialPrefix(options.Path)+"*"+partialSuffix)
	if err != nil {
		return err
	}
	defer os.Remove(file.Name()) // a no-op after the rename
	defer file.Close()
	if options.Image != "" {
		err = t.copyImage(ctx, options, file)
	} else {
		err = t.createBlank(ctx, options, file)
	}
	if err == nil && options.WriteContents != nil {
		err = options.WriteContents(ctx, file.Name())
	}
	if err != nil {
		return err
	}
	if err := file.Sync(); err != nil {
		return err
	}
	if err := renameNoReplace(file.Name(), options.Path); err != nil {
		return err
	}
	return SyncDirectory(filepath.Dir(options.Path))
}

// partialPrefix returns the start of the temporary name of a disk that is being created.
func partialPrefix(path string) string { return "." + filepath.Base(path) + "-" }

const partialSuffix = ".partial"

// partialFiles returns the temporary files of a disk that is being created.
func partialFiles(path string) (list []string, err error) {
	entries, err := os.ReadDir(filepath.Dir(path))
	for _, entry := range entries {
		if name := entry.Name(); strings.HasPrefix(name, partialPrefix(path)) && strings.HasSuffix(name, partialSuffix) {
			list = append(list, filepath.Join(filepath.Dir(path), name))
		}
	}
	return list, err
}

// BytesAllocatedDuringCreate returns how many bytes have been allocated so far for a disk that is
// being created.
func BytesAllocatedDuringCreate(path string) (bytes int64) {
	list, _ := partialFiles(path)
	for _, part := range list {
		allocated, _ := AllocatedBytes(part) // 0 if it was renamed meanwhile
		bytes += allocated
	}
	return bytes
}

// Remove deletes a disk and any temporary files left by an interrupted Create. A missing disk or
// directory is not an error.
func Remove(path string) error {
	if store := storeOf(path); store != nil {
		ctx, cancel := context.WithTimeout(context.Background(), volumeChangeTimeout)
		defer cancel()
		if err := store.remove(ctx, path); err != nil {
			return fmt.Errorf("remove disk %s: %w", path, err)
		}
		return nil
	}
	list, err := partialFiles(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, file := range append(list, path) {
		if removeErr := os.Remove(file); !errors.Is(removeErr, os.ErrNotExist) {
			err = errors.Join(err, removeErr)
		}
	}
	if err != nil {
		return fmt.Errorf("remove disk %s: %w", path, err)
	}
	return nil
}

func (t QEMUImg) createBlank(ctx context.Context, r CreateOptions, file *os.File) error {
	if r.Format == "qcow2" {
		preallocation := "off"
		if r.Preallocate {
			preallocation = "falloc"
		}
		_, _, err := t.run(ctx, []diskUse{fills(file.Name())}, "create", "-q", "-f", "qcow2", "-o", "preallocation="+preallocation,
			file.Name(), strconv.FormatInt(r.Size, 10))
		return err
	}
	return resizeRaw(r, file)
}

func resizeRaw(r CreateOptions, file *os.File) error {
	if err := file.Truncate(r.Size); errors.Is(err, unix.EFBIG) {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, r.Size)
	} else if err != nil {
		return err
	}
	if !r.Preallocate {
		return nil
	}
	if err := unix.Fallocate(int(file.Fd()), 0, 0, r.Size); err != nil {
		return fmt.Errorf("preallocate %d bytes: %w", r.Size, err)
	}
	return nil
}

func (t QEMUImg) copyImage(ctx context.Context, r CreateOptions, file *os.File) error {
	source, err := t.InfoWithFormat(ctx, r.Image, r.ImageFormat)
	if err != nil {
		return err
	}
	if r.Size != 0 && r.Size < source.VirtualSize {
		return fmt.Errorf("%w: image %s has %d bytes, the disk would have %d", ErrShrink, r.Image, source.VirtualSize, r.Size)
	}
	args := []string{"convert", "-q", "-f", r.ImageFormat, "-O", r.Format}
	if r.AllowImageWriters {
		args = append(args, "-U")
	}
	if r.WriteThrough {
		args = append(args, "-t", "writethrough")
	}
	if r.Preallocate {
		args = append(args, "-o", "preallocation=falloc")
	}
	if _, _, err := t.run(ctx, []diskUse{reads(r.Image, r.ImageFormat), fills(file.Name())}, append(args, qemuName(r.Image), file.Name())...); err != nil {
		return err
	}
	if r.Size <= source.VirtualSize {
		return nil
	}
	if r.Format == "raw" {
		return resizeRaw(r, file)
	}
	return t.grow(ctx, fills(file.Name()), r.Format, r.Size, r.Preallocate)
}

// renameNoReplace renames a file, and returns errExists if the new name is taken.
func renameNoReplace(from, to string) error {
	err := unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS) {
		// Not every file system supports RENAME_NOREPLACE. Linking also fails if the name is taken.
		err = os.Link(from, to)
	}
	if errors.Is(err, os.ErrExist) {
		return errExists
	}
	return err
}

// SyncDirectory fsyncs a directory, making its entries durable.
func SyncDirectory(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Sync()
}

// ReadContents returns the guest-visible contents of a small disk, which must not be written
// meanwhile. scratchDir is a directory private to the caller.
func (t QEMUImg) ReadContents(ctx context.Context, path, format, scratchDir string) ([]byte, error) {
	if format == "raw" {
		return os.ReadFile(path)
	}
	raw := filepath.Join(scratchDir, "content.raw")
	if _, _, err := t.run(ctx, []diskUse{reads(path, format), fills(raw)}, "convert", "-U", "-f", format, "-O", "raw", path, raw); err != nil {
		return nil, fmt.Errorf("read disk %s: %w", path, err)
	}
	content, err := os.ReadFile(raw)
	return content, errors.Join(err, os.Remove(raw))
}

// WriteContents durably writes data at an offset of a disk that no QEMU has open.
func (t QEMUImg) WriteContents(ctx context.Context, path, format string, offset int64, data []byte) error {
	if err := checkFormat(format); err != nil {
		return fmt.Errorf("write to disk %s: %w", path, err)
	}
	access, err := t.accessFor(ctx, writes(path, format))
	if err != nil {
		return fmt.Errorf("write to disk %s: %w", path, err)
	}
	source, err := memoryFile("data", data)
	if err != nil {
		return fmt.Errorf("write to disk %s: %w", path, err)
	}
	defer source.Close()
	access.Inherited = []*os.File{source}
	write := fmt.Sprintf("write -q -s %s %d %d", sandbox.InheritedPath(0), offset, len(data))
	args := []string{"-f", format, "-c", write, "-c", "flush", qemuName(path)}
	var out sandbox.Output
	if err := (sandbox.Tool{Program: t.sibling("qemu-io"), Args: args, Access: access, Stdout: &out, Stderr: &out}).Run(ctx); err != nil {
		return fmt.Errorf("write to disk %s: qemu-io: %w: %s", path, err, bytes.TrimSpace(out.Bytes()))
	}
	return nil
}
