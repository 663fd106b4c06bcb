package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/qmp"
)

// videoBlock is the name of the VGA's RAM block in a migration stream.
var videoBlock = fmt.Sprintf("0000:00:%02x.0/vga.vram", slotVGA)

// screenCopier copies the guest's video memory into the memory file.
type screenCopier struct{ mirror *VRAMMirror } // nil until first used

// RefreshVRAMCopy updates the copy of the video memory that follows the guest's RAM in the memory
// file at ramPath. It calls onPageChanged with the file offset of each changed page. The guest must
// have a display and be paused, and calls must not overlap.
func (m *Machine) RefreshVRAMCopy(ctx context.Context, ramPath string, onPageChanged func(offset int64)) (err error) {
	if m.screen.mirror == nil {
		m.screen.mirror, err = OpenVRAMMirror(ctx, m.monitor, m.guard.QEMUPID(), videoDevice, ramPath, int64(m.Spec().RAMSize()), int64(m.Spec().VideoMemory()))
		if err != nil {
			return err
		}
	}
	return m.screen.mirror.Refresh(onPageChanged)
}

func (s *screenCopier) close() error {
	if s.mirror == nil {
		return nil
	}
	return s.mirror.Close()
}

const (
	videoPage = 4096
	// vramReadSize is the number of bytes read from QEMU at a time.
	vramReadSize = 1 << 20
	// Bits of a /proc/PID/pagemap entry.
	pagePresent = 1 << 63
	pageSwapped = 1 << 62
)

// VRAMMirror copies a guest's video memory from the QEMU process to the end of the file that backs
// the guest's RAM, so that checkpoints include it. It is not safe for concurrent use.
type VRAMMirror struct {
	pid     int
	process *os.File // /proc/PID/mem
	pagemap *os.File
	address uint64 // address of the video memory in the QEMU process
	file    *os.File
	offset  int64
	shadow  []byte // what the file currently holds, kept in memory to find changed pages
	blank   []bool // pages of shadow that are known to be zero
	readBuf []byte
}

// OpenVRAMMirror locates size bytes of VGA memory in the QEMU process behind monitor, and mirrors
// them to the memory file at offset. The file must be large enough. ErrVideoMemoryUnmapped is transient,
// so the caller may retry later.
func OpenVRAMMirror(ctx context.Context, monitor qmp.Executor, pid int, vgaID, ramPath string, offset, size int64) (_ *VRAMMirror, err error) {
	m := &VRAMMirror{pid: pid, offset: offset, shadow: make([]byte, size), blank: make([]bool, size/videoPage), readBuf: make([]byte, vramReadSize)}
	defer func() {
		if err != nil {
			err = errors.Join(err, m.Close())
		}
	}()
	// Open /proc/PID/mem first: if QEMU answers afterwards, the PID cannot have been reused by
	// another process.
	proc := filepath.Join("/proc", strconv.Itoa(pid))
	if m.process, err = os.Open(filepath.Join(proc, "mem")); err != nil {
		return nil, fmt.Errorf("copy the video memory: %w", err)
	}
	if m.pagemap, err = os.Open(filepath.Join(proc, "pagemap")); err != nil {
		return nil, fmt.Errorf("copy the video memory: %w", err)
	}
	m.address, err = findVRAM(ctx, monitor, vgaID, size)
	if errors.Is(err, ErrVideoMemoryUnmapped) {
		m.address, err = findUnmappedVRAM(pid, size)
	}
	if err != nil {
		return nil, err
	}
	if m.file, err = os.OpenFile(ramPath, os.O_RDWR, 0); err != nil {
		return nil, fmt.Errorf("copy the video memory: %w", err)
	}
	if _, err := io.ReadFull(io.NewSectionReader(m.file, offset, size), m.shadow); err != nil {
		return nil, fmt.Errorf("copy the video memory: read the last copy: %w", err)
	}
	return m, nil
}

// Refresh brings the copy up to date with the video memory. The guest must stay paused until
// Refresh returns. onPageChanged receives the file offset of every changed page, because dirty page
// tracking of QEMU does not see these writes.
func (m *VRAMMirror) Refresh(onPageChanged func(offset int64)) error {
	for at := 0; at < len(m.shadow); at += vramReadSize {
		if err := m.refreshRange(at, min(at+vramReadSize, len(m.shadow)), onPageChanged); err != nil {
			return fmt.Errorf("copy the video memory: %w", err)
		}
	}
	return nil
}

func (m *VRAMMirror) refreshRange(from, to int, written func(int64)) error {
	entries := make([]byte, (to-from)/videoPage*8)
	if _, err := m.pagemap.ReadAt(entries, int64((m.address+uint64(from))/videoPage*8)); err != nil {
		return err
	}
	for first := 0; first < to-from; {
		present := isPageAllocated(entries, first)
		last := first + videoPage
		for last < to-from && isPageAllocated(entries, last) == present {
			last += videoPage
		}
		if err := m.refreshRun(from+first, last-first, present, written); err != nil {
			return err
		}
		first = last
	}
	return nil
}

// refreshRun refreshes a run of consecutive pages. Pages that QEMU has never touched are zero; they
// are not read, so that they stay unallocated.
func (m *VRAMMirror) refreshRun(at, size int, present bool, written func(int64)) error {
	if present {
		if err := m.fetch(at, size); err != nil {
			return err
		}
	}
	for off := 0; off < size; off += videoPage {
		now, was, blank := zeroPage[:], m.shadow[at+off:][:videoPage], &m.blank[(at+off)/videoPage]
		if present {
			now = m.readBuf[off:][:videoPage]
		} else if *blank {
			continue
		}
		if !bytes.Equal(now, was) {
			if _, err := m.file.WriteAt(now, m.offset+int64(at+off)); err != nil {
				return err
			}
			written(m.offset + int64(at+off))
			copy(was, now)
		}
		*blank = !present
	}
	return nil
}

// fetch reads part of the video memory into m.readBuf. It prefers process_vm_readv, which is faster
// than /proc/PID/mem but could read another process if the PID was reused. fetch therefore also
// reads one byte through the open /proc/PID/mem, which fails if QEMU has exited.
func (m *VRAMMirror) fetch(at, size int) error {
	address := m.address + uint64(at)
	local := []unix.Iovec{{Base: &m.readBuf[0]}}
	local[0].SetLen(size)
	if n, _ := unix.ProcessVMReadv(m.pid, local, []unix.RemoteIovec{{Base: uintptr(address), Len: size}}, 0); n == size {
		size = 1
	}
	_, err := m.process.ReadAt(m.readBuf[:size], int64(address))
	return err
}

// isPageAllocated reports whether the page at offset is present or swapped, given the pagemap
// entries from offset 0.
func isPageAllocated(entries []byte, offset int) bool {
	return binary.LittleEndian.Uint64(entries[offset/videoPage*8:])&(pagePresent|pageSwapped) != 0
}

// Close closes the files. The copy remains in the memory file.
func (m *VRAMMirror) Close() (err error) {
	for _, f := range []*os.File{m.process, m.pagemap, m.file} {
		if f != nil {
			err = errors.Join(err, f.Close())
		}
	}
	return err
}

// ReadVRAMCopy returns the copy of the video memory at offset in a memory file.
func ReadVRAMCopy(ramPath string, offset, size int64) ([]byte, error) {
	f, err := os.Open(ramPath)
	if err != nil {
		return nil, fmt.Errorf("read the video memory: %w", err)
	}
	defer f.Close()
	data := make([]byte, size)
	if _, err := io.ReadFull(io.NewSectionReader(f, offset, size), data); err != nil {
		return nil, fmt.Errorf("read the video memory: %w", err)
	}
	return data, nil
}

// ErrVideoMemoryUnmapped means that QEMU cannot report the address of the video memory, because the guest has not
// mapped it, and that QEMU has other memory that looks the same.
var ErrVideoMemoryUnmapped = errors.New("the guest has not mapped its video memory")

// findVRAM returns the address of a VGA's memory in the QEMU process. The address is stable for the
// life of the process.
func findVRAM(ctx context.Context, c qmp.Executor, device string, size int64) (uint64, error) {
	var buses []struct {
		Devices []struct {
			ID      string `json:"qdev_id"`
			Regions []struct {
				BAR     int   `json:"bar"`
				Address int64 `json:"address"`
				Size    int64 `json:"size"`
			} `json:"regions"`
		} `json:"devices"`
	}
	if err := c.Execute(ctx, "query-pci", nil, &buses); err != nil {
		return 0, fmt.Errorf("locate the video memory: %w", err)
	}
	for _, bus := range buses {
		for _, d := range bus.Devices {
			for _, r := range d.Regions {
				if d.ID == device && r.BAR == 0 && r.Size == size && r.Address > 0 {
					return vramHostAddress(ctx, c, r.Address)
				}
			}
		}
	}
	return 0, fmt.Errorf("locate the video memory: %w", ErrVideoMemoryUnmapped)
}

// findUnmappedVRAM is findVRAM for a guest whose firmware has not set up the VGA yet, or whose system has disabled it.
func findUnmappedVRAM(pid int, size int64) (uint64, error) {
	addresses, err := ramBlocksOfSize(pid, size)
	if err == nil && len(addresses) != 1 {
		err = ErrVideoMemoryUnmapped
	}
	if err != nil {
		return 0, fmt.Errorf("locate the video memory: %w", err)
	}
	return uint64(addresses[0]), nil
}

// vramHostAddress translates a guest-physical address of the video memory to an address in the QEMU
// process.
func vramHostAddress(ctx context.Context, c qmp.Executor, address int64) (uint64, error) {
	at, err := qmp.HostAddressInRegion(ctx, c, address, "vga.vram")
	if errors.Is(err, qmp.ErrNotMapped) { // the guest has moved the BAR or disabled decoding
		err = fmt.Errorf("%w: %w", ErrVideoMemoryUnmapped, err)
	}
	if err != nil {
		return 0, fmt.Errorf("locate the video memory: %w", err)
	}
	return uint64(at), nil
}

// vncWriteTimeout limits a write to QEMU's VNC socket, because no checkpoint can start during such
// a write.
const vncWriteTimeout = 250 * time.Millisecond

// RunStateLocker runs a function while no other operation can pause the guest. Machine implements
// it.
type RunStateLocker interface {
	WithRunStateLock(ctx context.Context, do func(context.Context) error) error
}

// NewPauseAwareVNCConn wraps a connection to a guest's VNC socket so that each write waits for the
// current checkpoint pause, or ctx, to end. QEMU drops input that arrives while the guest is
// paused.
func NewPauseAwareVNCConn(ctx context.Context, machine RunStateLocker, vnc net.Conn) net.Conn {
	return vncConn{Conn: vnc, ctx: ctx, machine: machine}
}

type vncConn struct {
	net.Conn
	ctx     context.Context
	machine RunStateLocker
}

func (l vncConn) Write(p []byte) (n int, err error) {
	err = l.machine.WithRunStateLock(l.ctx, func(context.Context) (err error) {
		if err = l.SetWriteDeadline(time.Now().Add(vncWriteTimeout)); err == nil {
			n, err = l.Conn.Write(p)
		}
		return err
	})
	return n, err
}
