package undo

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"vmctl/store/durable"
)

// ErrModified means that something other than replication has changed an image. Its content is unknown.
var ErrModified = errors.New("it was modified outside of vmctl")

// Boot identifies the host's current boot.
type Boot struct {
	ID   string
	Time time.Time
}

func (b Boot) sum() uint32 { return crc32.Checksum([]byte(b.ID), castagnoli) }

// stamp tells the next process which modification times an image can have if only replication has written to it. It is
// stored with the undo logs, and so ends when the image stops being a replica.
type stamp struct {
	Boot        uint32
	Inode       uint64
	From, Until int64 // in Unix nanoseconds
	// IsFinal is set if the disk was closed. Only such a stamp is synced, and cannot be out of date after a power cut.
	IsFinal    bool
	IsModified bool // a change was noticed; synced too
}

func stampPath(logBase string) string { return filepath.Join(logBase+".undo", "stamp") }

func inodeOf(info fs.FileInfo) uint64 { return info.Sys().(*syscall.Stat_t).Ino }

func (s stamp) encode() []byte {
	raw, _ := binary.Append(nil, binary.LittleEndian, s) // cannot fail for fields of a fixed size
	return binary.LittleEndian.AppendUint32(raw, crc32.Checksum(raw, castagnoli))
}

// readStamp returns the zero stamp, which admits everything, if there is no valid one.
func readStamp(logBase string) (s stamp) {
	raw, _ := os.ReadFile(stampPath(logBase))
	n, err := binary.Decode(raw, binary.LittleEndian, &s)
	if err != nil || len(raw) != n+4 || binary.LittleEndian.Uint32(raw[n:]) != crc32.Checksum(raw[:n], castagnoli) {
		return stamp{}
	}
	return s
}

// stampLag is how far a stamp that a power cut has left can be behind the image. Linux writes it back after half a minute.
const stampLag = int64(time.Minute)

// admits reports whether replication can have left an image with this inode, modification time and change time.
func (s stamp) admits(inode uint64, modified, changed int64, boot Boot) bool {
	booted := boot.Time.UnixNano()
	switch {
	case s.IsModified:
		return false
	case s.Until == 0:
		return true
	case s.Boot == boot.sum():
		return inode == s.Inode && s.From <= modified && modified <= s.Until
	case modified < s.From && changed > s.Until: // an older copy was put back; a power cut sets both times back
		return false
	case s.IsFinal:
		return modified <= s.Until
	case s.Until >= booted, modified <= s.Until+stampLag: // the clock may have been set back, as on a host without a clock battery
		return true
	}
	return modified < booted
}

// CheckImage returns ErrModified if an image has changed since a Disk that watched it was closed, or its process died.
func CheckImage(path, logBase string, boot Boot) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	changed := info.Sys().(*syscall.Stat_t).Ctim.Nano()
	if !readStamp(logBase).admits(inodeOf(info), info.ModTime().UnixNano(), changed, boot) {
		return fmt.Errorf("%s: %w", path, ErrModified)
	}
	return nil
}

// RemoveStamp makes CheckImage accept an image whatever happens to it, until it is watched again.
func RemoveStamp(logBase string) error {
	path := stampPath(logBase)
	err := os.Remove(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return durable.FileSystem{}.SyncDir(filepath.Dir(path))
}
