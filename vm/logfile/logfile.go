package logfile

import (
	"errors"
	"fmt"
	"io"
	"os"

	"vmctl/store/durable"
)

// MaxSize is the size in bytes above which a guest's log is rotated.
const MaxSize = 8 << 20

// RotatedPath returns the path of the previous generation of the log at path.
func RotatedPath(path string) string { return path + ".1" }

// Rotate rotates the log at path if it is larger than maxSize. It copies the log to
// RotatedPath and truncates it, because the writer, such as QEMU, never reopens the file. Data
// appended between the copy and the truncation is lost. A missing log is not an error.
func Rotate(path string, maxSize int64) error {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) || err == nil && info.Size() <= maxSize {
		return nil
	}
	if err == nil {
		err = copyTruncateLog(path)
	}
	if err != nil {
		return fmt.Errorf("rotate log %s: %w", path, err)
	}
	return nil
}

func copyTruncateLog(path string) error {
	log, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer log.Close()

	// Rename before truncating, so that a crash in between duplicates lines rather than losing them.
	err = durable.FileSystem{}.Replace(RotatedPath(path), func(older *durable.File) error {
		_, err := io.Copy(older, log)
		return err
	})
	if err != nil {
		return err
	}
	return log.Truncate(0)
}
