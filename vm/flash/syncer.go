package flash

import (
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"net"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/vm/nbd"
)

// LogExport is the name of the NBD export to which QEMU appends its log.
const LogExport = "flash"

const (
	// LogSize is the size of that export. QEMU never reads it.
	LogSize = 1 << 62
	// maxRequest splits the entry with which QEMU writes the whole flash back.
	maxRequest = 64 << 10
)

// Config holds the paths of a Syncer.
type Config struct {
	Socket string `json:"socket"` // to which QEMU connects
	Image  string `json:"image"`  // a symbolic link, which the agent changes when the image moves
}

// Syncer serves one QEMU.
type Syncer struct {
	listener net.Listener
	image    *byte // the path, as the kernel takes it
	log      *slog.Logger
	commits  Commits

	isFailing bool
}

// Listen creates the socket for a QEMU that runs as user.
func Listen(config Config, user int, log *slog.Logger) (*Syncer, error) {
	image, err := unix.BytePtrFromString(config.Image)
	if err != nil {
		return nil, fmt.Errorf("name the file of the UEFI variables: %w", err)
	}

	_ = os.Remove(config.Socket) // a guard that was killed leaves it behind
	listener, err := net.Listen("unix", config.Socket)
	if err != nil {
		return nil, fmt.Errorf("create the socket of the UEFI flash: %w", err)
	}

	// Where this is denied, QEMU gets no user of its own either.
	_ = os.Lchown(config.Socket, user, -1)
	return &Syncer{listener: listener, image: image, log: log}, nil
}

// Run serves the first connection until it ends or ctx is done.
func (s *Syncer) Run(ctx context.Context) {
	stop := context.AfterFunc(ctx, func() { _ = s.listener.Close() })
	defer stop()
	qemu, err := s.listener.Accept()
	_ = s.listener.Close()

	if err == nil {
		export := nbd.Export{Device: writeLog{s}, MaxRequest: maxRequest, Sequential: true}
		err = nbd.NewServer(map[string]nbd.Export{LogExport: export}, s.log).ServeConn(ctx, qemu)
	}
	if err != nil && ctx.Err() == nil {
		s.log.Warn("QEMU no longer reports its writes to the UEFI flash", "error", err)
	}
}

// sync does not pass a failure on, because QEMU could not tell the firmware.
func (s *Syncer) sync() {
	err := syncFile(s.image)
	if err != nil && !s.isFailing {
		s.log.Error("cannot sync the UEFI variables", "error", err)
	}
	s.isFailing = err != nil
}

// syncFile opens the file anew, so that it follows a move and keeps no volume busy. unix.Open would allocate.
func syncFile(path *byte) error {
	dir := unix.AT_FDCWD
	fd, _, errno := unix.Syscall(unix.SYS_OPENAT, uintptr(dir), uintptr(unsafe.Pointer(path)), unix.O_RDONLY|unix.O_CLOEXEC)
	if errno != 0 {
		return errno
	}
	defer unix.Close(int(fd))

	return unix.Fdatasync(int(fd))
}

// writeLog is the log of the filter, in the format of Linux's dm-log-writes. QEMU appends an entry once the image has the write.
type writeLog struct{ *Syncer }

func (writeLog) Size() int64                       { return LogSize }
func (writeLog) ReadAt([]byte, int64) (int, error) { return 0, nbd.ErrNotSupported }
func (writeLog) Discard(int64, int64, bool) error  { return nil }
func (writeLog) Flush() error                      { return nil }

// WriteAt takes an entry. Its first sector begins with the number of the written sector, and the data follows.
func (l writeLog) WriteAt(entry []byte, _ int64) (int, error) {
	if len(entry) < SectorSize {
		return len(entry), nil
	}

	offset := int64(binary.LittleEndian.Uint64(entry)) * SectorSize
	if l.commits.MayCommit(offset, entry[SectorSize:]) {
		l.sync()
	}
	return len(entry), nil
}
