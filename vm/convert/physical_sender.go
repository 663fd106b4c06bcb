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
type Sender struct {
	frozen []*os.File
	thaw   *time.Timer
	mu     sync.Mutex
}

// freezeTimeout is the longest time that file systems stay frozen, whatever happens to the client.
const frozenBound = 30 * time.Minute

// Serve handles requests until the connection closes, and then thaws any frozen file systems.
func (s *Sender) Serve(in io.Reader, out io.Writer) error {
	defer s.release()
	r, w := bufio.NewReaderSize(in, 1<<20), bufio.NewWriterSize(out, 1<<20)
	for {
		var q request
		if err := readJSON(r, &q); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		var a answer
		var err error
		switch q.Do {
		case doDescribe:
			a.Machine = describe()
		case doSend:
			err = send(r, w, q)
		case doFreeze:
			err = s.freeze(q.Disk)
		case doThaw:
			s.release()
		default:
			err = fmt.Errorf("it is not known what %q is", q.Do)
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
func (s *Sender) freeze(disk string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.thaw != nil {
		s.thaw.Stop()
	}
	s.thaw = time.AfterFunc(frozenBound, s.release)
	for _, place := range mountedOf(disk) {
		dir, err := os.Open(place)
		if err != nil {
			return err
		}
		if err := unix.IoctlSetInt(int(dir.Fd()), fifreeze, 0); err != nil {
			_ = unix.Syncfs(int(dir.Fd())) // at least flush dirty data
			dir.Close()
			if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EBUSY) { // unsupported, or already frozen
				continue
			}
			return fmt.Errorf("have %s stand still: %w", place, err)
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
func (s *Sender) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.thaw != nil {
		s.thaw.Stop()
	}
	for _, dir := range s.frozen {
		_ = unix.IoctlSetInt(int(dir.Fd()), fithaw, 0) // harmless if already thawed
		dir.Close()
	}
	s.frozen = nil
}

// directDisk is a disk opened with O_DIRECT, because the block device's page cache may be older
// than what a mounted file system has written.
type source struct {
	file *os.File
	size int64
}

func openSource(path string) (s source, err error) {
	s.file, err = os.OpenFile(path, os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		return s, fmt.Errorf("read %s past the kernel's cache: %w", path, err)
	}
	s.size, err = s.file.Seek(0, io.SeekEnd)
	return s, err
}

// sendChangedBlocks sends the blocks of a disk that differ from the client's checksums.
func send(r io.Reader, w io.Writer, q request) error {
	known := make([]physicalSum, q.Sums)
	for i := range known {
		if _, err := io.ReadFull(r, known[i][:]); err != nil {
			return err
		}
	}
	defer func() { _, _ = w.Write(piece{Offset: -1}.append(nil)) }()
	disk, err := openSource(q.Disk)
	if err != nil {
		return err
	}
	defer disk.file.Close()
	blocks := int((disk.size + physicalBlock - 1) / physicalBlock)
	if q.Sums != 0 && q.Sums != blocks {
		return fmt.Errorf("%s has another size than before", q.Disk)
	}
	var writing sync.Mutex
	next, failed := make(chan int), make(chan error, runtime.GOMAXPROCS(0))
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			var err error
			worker, bad := newWorker(disk)
			for i := range next {
				if bad == nil && err == nil {
					var was *physicalSum
					if q.Sums != 0 {
						was = &known[i]
					}
					err = worker.send(w, &writing, int64(i)*physicalBlock, was)
				}
			}
			worker.close()
			failed <- errors.Join(bad, err)
		})
	}
	for i := range blocks {
		next <- i
	}
	close(next)
	workers.Wait()
	close(failed)
	for one := range failed {
		err = errors.Join(err, one)
	}
	return err
}

type worker struct {
	disk   source
	memory []byte // page-aligned for O_DIRECT
	packer *zstd.Encoder
}

func newWorker(disk source) (w *worker, err error) {
	w = &worker{disk: disk}
	if w.memory, err = unix.Mmap(-1, 0, physicalBlock, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS); err != nil {
		return w, err
	}
	w.packer, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1))
	return w, err
}

func (w *worker) close() {
	if w.memory != nil {
		_ = unix.Munmap(w.memory)
	}
}

var empty [physicalBlock]byte

func (w *worker) send(to io.Writer, writing *sync.Mutex, at int64, was *physicalSum) error {
	plain := w.memory[:min(physicalBlock, w.disk.size-at)]
	if n, err := w.disk.file.ReadAt(plain, at); n < len(plain) {
		return fmt.Errorf("read %s at %d: %w", w.disk.file.Name(), at, err)
	}
	zero := bytes.Equal(plain, empty[:len(plain)])
	if was == nil && zero || was != nil && *was == blake3.Sum256(plain) {
		return nil
	}
	head, content := piece{Offset: at, Length: uint32(len(plain))}, []byte(nil)
	if !zero {
		if content = w.packer.EncodeAll(plain, nil); len(content) >= len(plain) {
			content = plain
		}
		head.Packed = uint32(len(content))
	}
	writing.Lock()
	defer writing.Unlock()
	_, err := to.Write(append(head.append(nil), content...))
	return err
}
