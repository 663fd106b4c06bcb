package vm

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
)

// MaxLogSize is the size in bytes above which a guest's log is rotated.
const MaxLogSize = 8 << 20

// RotatedLogPath returns the path of the previous generation of the log at path.
func RotatedLogPath(path string) string { return path + ".1" }

// RotateLog rotates the log at path if it is larger than maxSize. It copies the log to
// RotatedLogPath and truncates it, because the writer, such as QEMU, never reopens the file. Data
// appended between the copy and the truncation is lost. A missing log is not an error.
func RotateLog(path string, maxSize int64) error {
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

func copyTruncateLog(path string) (err error) {
	log, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer log.Close()
	partial := RotatedLogPath(path) + ".partial"
	older, err := os.OpenFile(partial, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(partial))
		}
	}()
	_, err = io.Copy(older, log)
	if err = errors.Join(err, older.Close()); err != nil {
		return err
	}
	// Rename before truncating, so that a crash in between duplicates lines rather than losing
	// them.
	if err := os.Rename(partial, RotatedLogPath(path)); err != nil {
		return err
	}
	return log.Truncate(0)
}

// MarkBootInSerialLog records that the serial output so far may be that of an earlier boot. That is so at a reset,
// and at every start of QEMU, because a resumed guest may have rebooted on another host.
func (l Layout) MarkBootInSerialLog() {
	var size int64
	if info, err := os.Stat(l.SerialLogPath()); err == nil {
		size = info.Size()
	}
	if os.WriteFile(l.serialBootMarkPath(), strconv.AppendInt(nil, size, 10), 0o600) != nil {
		_ = os.Remove(l.serialBootMarkPath())
	}
}

// SerialOutputSinceBoot returns the serial output after the last mark, or nil if there is no mark.
func (l Layout) SerialOutputSinceBoot() []byte {
	mark, _ := os.ReadFile(l.serialBootMarkPath())
	start, err := strconv.ParseUint(string(mark), 10, 64)
	if err != nil {
		return nil
	}
	log, _ := os.ReadFile(l.SerialLogPath()) // the agent keeps the log small
	if start > uint64(len(log)) {            // the log was rotated
		return log
	}
	return log[start:]
}
