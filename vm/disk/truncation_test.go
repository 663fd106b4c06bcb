package disk

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestTruncationWatch(t *testing.T) {
	const size = 1 << 20
	write := func(f *os.File, at int64) error {
		_, err := f.WriteAt(make([]byte, 8192), at)
		return errors.Join(err, f.Sync())
	}
	for name, c := range map[string]struct {
		change   func(*os.File) error
		isCut    bool
		isHidden bool
	}{
		"overwritten": {change: func(f *os.File) error { return write(f, size-8192) }},
		"appended to": {change: func(f *os.File) error { return write(f, size) }},
		"enlarged":    {change: func(f *os.File) error { return f.Truncate(4 * size) }},
		"discarded": {change: func(f *os.File) error {
			return unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, 2*size)
		}},
		"dropped from the cache": {change: func(f *os.File) error { return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED) }},
		"cut in its unused part": {change: func(f *os.File) error { return f.Truncate(size) }},
		"emptied":                {change: func(f *os.File) error { return f.Truncate(0) }, isCut: true},
		"one byte short":         {change: func(f *os.File) error { return f.Truncate(size - 1) }, isCut: true},
		"halved and extended again": {
			change: func(f *os.File) error { return errors.Join(f.Truncate(size/2), write(f, 2*size)) }, isCut: true, isHidden: true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			file, err := os.Create(filepath.Join(t.TempDir(), "image"))
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			stat := func(err error) os.FileInfo {
				info, statErr := file.Stat()
				if err != nil || statErr != nil {
					t.Fatal(err, statErr)
				}
				return info
			}

			info := stat(write(file, size))
			watch := WatchTruncation(file.Name(), info)
			defer watch.Close()
			if watch.WasCut(info.Size(), size) {
				t.Fatal("an untouched file counts as cut")
			}

			info = stat(c.change(file))
			want := c.isCut && (!c.isHidden || keepsPrivatePages(file))
			if got := watch.WasCut(info.Size(), size); got != want {
				t.Errorf("WasCut returns %v", got)
			}
		})
	}
}
