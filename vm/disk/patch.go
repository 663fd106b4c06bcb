package disk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
	"vmctl/store/sparse"
)

// Patch is the new content of some ranges of a raw image. It is a redo log: writing it can be repeated after a crash.
type Patch struct {
	Path   string // a sparse file of the image's size, which has the content at the same offsets
	Image  string
	Size   int64
	Ranges sparse.Ranges
	// Preallocate keeps the space of the ranges that become zero.
	Preallocate bool
}

// patchBuffer is the length of a patch's longest write.
const patchBuffer = 1 << 20

// CanPatch reports whether path is a regular file of that size. It must have no other name, under which somebody may keep its content.
func CanPatch(path string, size int64) bool {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || info.Size() != size {
		return false
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	return ok && stat.Nlink == 1
}

// Apply durably writes the patch to its image, which nothing else may use.
func (p Patch) Apply(files durable.FileSystem) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write the restored blocks to %s: %w", p.Image, err)
		}
	}()

	source, err := p.open(files, p.Path)
	if err != nil {
		return err
	}
	defer source.Close()
	image, err := p.open(files, p.Image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, image.Close()) }()

	w := patchWriter{Patch: p, source: source, image: image, buffer: make([]byte, patchBuffer)}
	for _, r := range p.Ranges {
		err = w.write(r)
		if err != nil {
			return err
		}
	}
	return image.Sync()
}

// open refuses a file of another size, because a patch that is cut short would read as zeroes.
func (p Patch) open(files durable.FileSystem, path string) (*durable.File, error) {
	file, err := files.Open(path, 0)
	if err != nil {
		return nil, err
	}

	info, err := file.Stat()
	if err == nil && info.Size() != p.Size {
		err = fmt.Errorf("%w: %s has %d bytes instead of %d", ErrDamaged, path, info.Size(), p.Size)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

type patchWriter struct {
	Patch
	source, image *durable.File
	buffer        []byte
	data          sparse.Range // the last run of data that was found in the source
	unflushed     int64
}

func (w *patchWriter) write(r sparse.Range) error {
	for at := r.Start; at < r.End; {
		data, err := w.nextData(at)
		if err != nil {
			return err
		}

		end := min(data.Start, r.End)
		if at < end {
			err = w.zero(at, end)
		} else {
			end = min(data.End, r.End)
			err = w.copy(at, end)
		}
		if err != nil {
			return err
		}
		at = end
	}
	return nil
}

// nextData returns the first run of data that ends after from, or an empty one at the end of the source.
func (w *patchWriter) nextData(from int64) (_ sparse.Range, err error) {
	if from < w.data.End {
		return w.data, nil
	}

	w.data, err = sparse.NextDataRange(int(w.source.Fd()), from)
	if errors.Is(err, io.EOF) {
		w.data, err = sparse.Between(w.Size, w.Size), nil
	}
	return w.data, err
}

func (w *patchWriter) copy(from, end int64) error {
	for at := from; at < end; at += patchBuffer {
		part := w.buffer[:min(patchBuffer, end-at)]
		_, err := w.source.ReadAt(part, at)
		if err != nil {
			return err
		}
		_, err = w.image.WriteAt(part, at)
		if err != nil {
			return err
		}

		w.unflushed += int64(len(part))
		if w.unflushed >= writeBackInterval {
			startWriteBack(w.image.File)
			w.unflushed = 0
		}
	}
	return nil
}

func (w *patchWriter) zero(from, end int64) error {
	err := w.image.PunchHole(from, end-from)
	if errors.Is(err, unix.EOPNOTSUPP) {
		return w.copy(from, end)
	}
	if err != nil || !w.Preallocate {
		return err
	}
	return w.image.WithDescriptor(func(fd int) error { return unix.Fallocate(fd, 0, from, end-from) })
}
