package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// ErrStreamEnded means that QEMU accepts no more pages, because the migration has completed or
// failed.
var ErrStreamEnded = errors.New("QEMU accepts no more post-copy pages")

// socketNamePrefix starts the abstract unix address of the agent's end of the post-copy connection.
// Reattach uses it to find that socket among QEMU's descriptors.
const socketNamePrefix = "@vmctl-feed-"

// SocketPair creates the connection for a Source. Pass qemuEnd to QEMU for the incoming migration.
// QEMU must also hold a duplicate of sourceEnd, so that Reattach can recover it.
func SocketPair() (qemuEnd, sourceEnd *os.File, err error) {
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, fmt.Errorf("connect to QEMU: %w", err)
	}
	qemuEnd, sourceEnd = os.NewFile(uintptr(pair[0]), "QEMU's end"), os.NewFile(uintptr(pair[1]), "our end")
	name := fmt.Sprintf("%s%d-%d", socketNamePrefix, os.Getpid(), time.Now().UnixNano())
	if err := unix.Bind(pair[1], &unix.SockaddrUnix{Name: name}); err != nil {
		return nil, nil, errors.Join(fmt.Errorf("connect to QEMU: %w", err), qemuEnd.Close(), sourceEnd.Close())
	}
	return qemuEnd, sourceEnd, nil
}

// Reattach resumes the sending side of a post-copy migration after an agent restart, using the
// duplicate of the socket that QEMU holds. ramPath is the guest's RAM file, and ramBlock is QEMU's
// name for that RAM block. Reattach does not use QEMU's monitor, which may be blocked on a missing
// page.
func Reattach(ctx context.Context, qemuPID int, ramPath, ramBlock string, ramSize int64) (*Source, error) {
	conn, err := dupSourceSocket(qemuPID)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrStreamEnded
	}
	if err != nil {
		return nil, fmt.Errorf("find QEMU's post-copy connection: %w", err)
	}
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	file, err := os.Open(ramPath)
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	defer file.Close()
	source, err := resumeStream(conn, ramBlock, ramSize, presenceChecker(file))
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
		err = fmt.Errorf("%w: %w", ErrStreamEnded, err)
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return source, nil
}

// presenceChecker returns a function that reports whether a page of the RAM file has been written,
// without reading the page. Pages must be queried in ascending order.
func presenceChecker(ram *os.File) func(page int64) (bool, error) {
	var data sparse.Range // the current or next run of data
	return func(page int64) (bool, error) {
		at := page * PageSize
		if at >= data.End {
			next, err := sparse.NextDataRange(int(ram.Fd()), at)
			if err == io.EOF {
				next = sparse.Between(math.MaxInt64, math.MaxInt64)
			} else if err != nil {
				return false, fmt.Errorf("find the pages present in the RAM file: %w", err)
			}
			data = next
		}
		return at >= data.Start, nil
	}
}

// isSourceSocket reports whether fd has an address assigned by SocketPair.
func isSourceSocket(fd int) bool {
	name, err := unix.Getsockname(fd)
	if err != nil {
		return false
	}
	local, ok := name.(*unix.SockaddrUnix)
	return ok && strings.HasPrefix(local.Name, socketNamePrefix)
}

// dupSourceSocket duplicates the source's end of the connection out of QEMU's process.
func dupSourceSocket(pid int) (net.Conn, error) {
	process, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(process)
	dir := filepath.Join("/proc", strconv.Itoa(pid), "fd")
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		target, err := os.Readlink(filepath.Join(dir, e.Name()))
		if err != nil || !strings.HasPrefix(target, "socket:") {
			continue
		}
		number, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		fd, err := unix.PidfdGetfd(process, number, 0)
		if err != nil {
			return nil, err
		}
		file := os.NewFile(uintptr(fd), target)
		if isSourceSocket(fd) {
			conn, err := net.FileConn(file)
			return conn, errors.Join(err, file.Close())
		}
		_ = file.Close()
	}
	return nil, fs.ErrNotExist
}
