package durable

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
	"vmctl/store/sparse"
)

// File is an open file whose changes are reported to FileSystem.BeforeChange.
type File struct {
	*os.File
	files FileSystem
}

func (f *File) Write(p []byte) (int, error) {
	if f.files.BeforeChange == nil {
		return f.File.Write(p)
	}
	at, err := f.File.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0, err
	}
	if err := f.files.notify(FileChange{Kind: Write, Path: f.Name(), File: f, Offset: at, Data: p}); err != nil {
		if errors.Is(err, ErrTornWrite) {
			_, _ = f.File.Write(p[:TornWriteLength(p)])
		}
		return 0, err
	}
	return f.File.Write(p)
}

// WriteAt writes all of p at off.
func (f *File) WriteAt(p []byte, off int64) (int, error) {
	if err := f.files.notify(FileChange{Kind: Write, Path: f.Name(), File: f, Offset: off, Data: p}); err != nil {
		if errors.Is(err, ErrTornWrite) {
			_, _ = f.File.WriteAt(p[:TornWriteLength(p)], off)
		}
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

// TornWriteLength returns how many bytes of p a simulated torn write (one cut short by a crash)
// stores: half of them, rounded down to a sector if p consists of whole sectors.
func TornWriteLength(p []byte) int {
	half := len(p) / 2
	if len(p)%512 == 0 {
		half -= half % 512
	}
	return half
}

// Truncate sets the file's length.
func (f *File) Truncate(length int64) error {
	if err := f.files.notify(FileChange{Kind: Truncate, Path: f.Name(), File: f, Offset: length}); err != nil {
		return err
	}
	return f.File.Truncate(length)
}

// Sync makes the file's content and length durable. Its directory entry needs SyncDir.
func (f *File) Sync() error {
	if err := f.files.notify(FileChange{Kind: Sync, Path: f.Name(), File: f}); err != nil {
		return err
	}
	return f.File.Sync()
}

// SyncData is like Sync, but skips metadata that reads do not need, such as timestamps (fdatasync).
func (f *File) SyncData() error {
	if err := f.files.notify(FileChange{Kind: Sync, Path: f.Name(), File: f}); err != nil {
		return err
	}
	return f.WithDescriptor(unix.Fdatasync)
}

// PunchHole deallocates a range. It returns EOPNOTSUPP if the file system does not support holes.
func (f *File) PunchHole(off, length int64) error {
	if err := f.files.notify(FileChange{Kind: PunchHole, Path: f.Name(), File: f, Offset: off, Length: length}); err != nil {
		return err
	}
	return f.WithDescriptor(func(fd int) error { return sparse.PunchHole(fd, off, length) })
}

// WithDescriptor runs a system call on the file's descriptor, which cannot be closed and reused
// during the call. It retries on EINTR.
func (f *File) WithDescriptor(call func(fd int) error) error {
	raw, err := f.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = raw.Control(func(fd uintptr) {
		for failed = unix.EINTR; errors.Is(failed, unix.EINTR); {
			failed = call(int(fd))
		}
	})
	return errors.Join(err, failed)
}

// BypassNFSCache switches a file on NFS to direct I/O, which needs no alignment there. Each child process
// closes its copy of the descriptor, and NFS flushes dirty pages on every close. With a dead server, starting
// any program would therefore freeze the whole agent.
func BypassNFSCache(file *os.File) {
	if fs, err := mounts.Fstatfs(file); err != nil || !fs.IsNFS() {
		return
	}
	if flags, err := unix.FcntlInt(file.Fd(), unix.F_GETFL, 0); err == nil {
		_, _ = unix.FcntlInt(file.Fd(), unix.F_SETFL, flags|unix.O_DIRECT) // the file still works if this fails
	}
}
