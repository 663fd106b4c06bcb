package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// CopySparse copies the first size bytes of a raw image to an empty file, skipping holes. It refuses
// a copy that would leave less than 2% of the target file system free.
func CopySparse(ctx context.Context, sourcePath string, target *os.File, size int64, progress func(done, total int64)) error {
	total, err := AllocatedBytes(sourcePath)
	if err != nil {
		return err
	}
	if free, capacity, err := FileSystemSpace(filepath.Dir(target.Name())); err == nil && free-capacity/50 < total {
		return fmt.Errorf("the copy needs %d MiB, and %d MiB are free: %w", total>>20, free>>20, unix.ENOSPC)
	}
	source, err := os.Open(sourcePath)
	if err != nil {
		return err
	}
	defer source.Close()
	if IsDevice(sourcePath) { // a device does not report its holes
		return copyDifferences(ctx, source, target, size, progress)
	}
	buf := make([]byte, 4<<20)
	for at, done := int64(0), int64(0); ; {
		var end int64
		if at, err = sparse.NextData(int(source.Fd()), at); err == io.EOF || err == nil && at >= size {
			return nil
		} else if err == nil {
			end, err = sparse.NextHole(int(source.Fd()), at)
		}
		if err != nil {
			return &fs.PathError{Op: "seek", Path: sourcePath, Err: err}
		}
		for end = min(end, size); at < end && err == nil; {
			part := buf[:min(int64(len(buf)), end-at)]
			if _, err = source.ReadAt(part, at); err == nil || err == io.EOF {
				_, err = target.WriteAt(part, at)
			}
			at, done, err = at+int64(len(part)), done+int64(len(part)), errors.Join(err, context.Cause(ctx))
			progress(min(done, total), total)
		}
		if err != nil {
			return err
		}
	}
}
