package convert

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/blake3"
	"golang.org/x/sys/unix"
)

// P2VServer runs on the machine being copied and serves the requests of a P2VClient.
type P2VServer struct {
	frozen    []*os.File
	thawTimer *time.Timer
	mu        sync.Mutex
}

// freezeTimeout is the longest time that file systems stay frozen, whatever happens to the client.
const freezeTimeout = 30 * time.Minute

// Serve handles requests until the connection closes, and then thaws any frozen file systems.
func (s *P2VServer) Serve(in io.Reader, out io.Writer) error {
	defer s.thawAll()
	r, w := bufio.NewReaderSize(in, 1<<20), bufio.NewWriterSize(out, 1<<20)
	for {
		var q p2vRequest
		if err := readJSON(r, &q); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		var a p2vResponse
		var err error
		switch q.Do {
		case opDescribe:
			a.Machine = describeMachine()
		case opSend:
			err = sendChangedBlocks(r, w, q)
		case opFreeze:
			err = s.freeze(q.Disk)
		case opThaw:
			s.thawAll()
		default:
			err = fmt.Errorf("unknown request %q", q.Do)
		}
		if err != nil {
			a.Error = err.Error()
		}
		if err := errors.Join(writeJSON(w, a), w.Flush()); err != nil {
			return err
		}
	}
}

// freeze flushes the file systems on a disk and blocks further writes to them.
func (s *P2VServer) freeze(disk string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.thawTimer != nil {
		s.thawTimer.Stop()
	}
	s.thawTimer = time.AfterFunc(freezeTimeout, s.thawAll)
	for _, mountPoint := range mountPoints(disk) {
		dir, err := os.Open(mountPoint)
		if err != nil {
			return err
		}
		if err := unix.IoctlSetInt(int(dir.Fd()), fifreeze, 0); err != nil {
			_ = unix.Syncfs(int(dir.Fd())) // the file system cannot be frozen, so at least flush its dirty data
			dir.Close()
			if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EBUSY) { // unsupported, or already frozen
				continue
			}
			return fmt.Errorf("freeze %s: %w", mountPoint, err)
		}
		s.frozen = append(s.frozen, dir)
	}
	return nil
}

// Ioctl numbers from linux/fs.h.
const (
	fifreeze = 0xc0045877
	fithaw   = 0xc0045878
)

// thawAll thaws the frozen file systems.
func (s *P2VServer) thawAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.thawTimer != nil {
		s.thawTimer.Stop()
	}
	for _, dir := range s.frozen {
		_ = unix.IoctlSetInt(int(dir.Fd()), fithaw, 0) // harmless if already thawed
		dir.Close()
	}
	s.frozen = nil
}

// directDisk is a disk opened with O_DIRECT, because the block device's page cache may be older
// than what a mounted file system has written.
type directDisk struct {
	file *os.File
	size int64
}

func openDirectDisk(path string) (s directDisk, err error) {
	s.file, err = os.OpenFile(path, os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		return s, fmt.Errorf("open %s for direct I/O: %w", path, err)
	}
	s.size, err = s.file.Seek(0, io.SeekEnd)
	return s, err
}

// sendChangedBlocks sends the blocks of a disk that differ from the client's checksums.
func sendChangedBlocks(r io.Reader, w io.Writer, q p2vRequest) error {
	clientSums := make([]blockSum, q.Sums)
	for i := range clientSums {
		if _, err := io.ReadFull(r, clientSums[i][:]); err != nil {
			return err
		}
	}
	defer func() { _, _ = w.Write(blockHeader{Offset: -1}.append(nil)) }()
	disk, err := openDirectDisk(q.Disk)
	if err != nil {
		return err
	}
	defer disk.file.Close()
	blocks := int((disk.size + p2vBlockSize - 1) / p2vBlockSize)
	if q.Sums != 0 && q.Sums != blocks {
		return fmt.Errorf("the size of %s has changed since the last pass", q.Disk)
	}
	var writeMu sync.Mutex
	next, failed := make(chan int), make(chan error, runtime.GOMAXPROCS(0))
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			var err error
			worker, setupErr := newBlockSender(disk)
			for i := range next {
				if setupErr == nil && err == nil {
					var previous *blockSum
					if q.Sums != 0 {
						previous = &clientSums[i]
					}
					err = worker.send(w, &writeMu, int64(i)*p2vBlockSize, previous)
				}
			}
			worker.close()
			failed <- errors.Join(setupErr, err)
		})
	}
	for i := range blocks {
		next <- i
	}
	close(next)
	workers.Wait()
	close(failed)
	for workerErr := range failed {
		err = errors.Join(err, workerErr)
	}
	return err
}

type blockSender struct {
	disk    directDisk
	buffer  []byte // page-aligned for O_DIRECT
	encoder *zstd.Encoder
}

func newBlockSender(disk directDisk) (w *blockSender, err error) {
	w = &blockSender{disk: disk}
	if w.buffer, err = unix.Mmap(-1, 0, p2vBlockSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS); err != nil {
		return w, err
	}
	w.encoder, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1))
	return w, err
}

func (w *blockSender) close() {
	if w.buffer != nil {
		_ = unix.Munmap(w.buffer)
	}
}

var zeroBlock [p2vBlockSize]byte

func (w *blockSender) send(to io.Writer, writeMu *sync.Mutex, at int64, previous *blockSum) error {
	data := w.buffer[:min(p2vBlockSize, w.disk.size-at)]
	if n, err := w.disk.file.ReadAt(data, at); n < len(data) {
		return fmt.Errorf("read %s at %d: %w", w.disk.file.Name(), at, err)
	}
	zero := bytes.Equal(data, zeroBlock[:len(data)])
	if previous == nil && zero || previous != nil && *previous == blake3.Sum256(data) {
		return nil
	}
	head, content := blockHeader{Offset: at, Length: uint32(len(data))}, []byte(nil)
	if !zero {
		if content = w.encoder.EncodeAll(data, nil); len(content) >= len(data) {
			content = data
		}
		head.EncodedLength = uint32(len(content))
	}
	writeMu.Lock()
	defer writeMu.Unlock()
	_, err := to.Write(append(head.append(nil), content...))
	return err
}
