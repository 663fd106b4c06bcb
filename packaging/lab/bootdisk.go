package lab

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// bootCode is a boot sector, which the BIOS loads at 0x7c00. It writes the NUL-terminated text that
// follows the code to the first serial port, and halts.
var bootCode = []byte{
	0x31, 0xc0, // xor ax, ax
	0x8e, 0xd8, // mov ds, ax
	0xbe, 0x21, 0x7c, // mov si, text
	0xac,       // next: lodsb
	0x84, 0xc0, // test al, al
	0x74, 0x12, // jz end
	0x88, 0xc3, // mov bl, al
	0xba, 0xfd, 0x03, // mov dx, 0x3fd
	0xec,       // wait: in al, dx
	0xa8, 0x20, // test al, 0x20
	0x74, 0xfb, // jz wait
	0xba, 0xf8, 0x03, // mov dx, 0x3f8
	0x88, 0xd8, // mov al, bl
	0xee,       // out dx, al
	0xeb, 0xe9, // jmp next
	0xf4,       // end: hlt
	0xeb, 0xfd, // jmp end
}

// WriteBootDisk creates a raw image that boots on any BIOS, prints the given message on the serial
// port and halts. The first 2 MiB hold data and the rest is a hole.
func WriteBootDisk(path, serialMessage string, size int64) (err error) {
	const data = 2 << 20
	if len(bootCode)+len(serialMessage)+1 > 440 || size < data {
		return fmt.Errorf("a text of %d bytes does not fit into a first sector, or the disk is too small", len(serialMessage))
	}
	start := make([]byte, data)
	_, _ = rand.NewChaCha8([32]byte{7}).Read(start[512:])
	copy(start[copy(start, bootCode):], serialMessage)
	start[510], start[511] = 0x55, 0xaa
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if _, err := file.Write(start); err != nil {
		return err
	}
	return file.Truncate(size)
}

// writerCode is a boot sector that writes 16 blocks of 4 KiB to random disk offsets on each timer
// tick, about 290 blocks a second. Its disk address packet is at 0x7d00 and the block count at
// 0x7d10.
var writerCode = []byte{
	0x31, 0xc0, // xor ax, ax
	0x8e, 0xd8, // mov ds, ax
	0xfb,             // sti
	0xf4,             // tick: hlt
	0xb9, 0x10, 0x00, // mov cx, 16
	0x0f, 0x31, // next: rdtsc
	0x66, 0x69, 0xc0, 0xb1, 0x79, 0x37, 0x9e, // imul eax, eax, 0x9e3779b1
	0x66, 0xa3, 0x00, 0x80, // mov [buffer], eax
	0x66, 0xc1, 0xe8, 0x04, // shr eax, 4
	0x66, 0x31, 0xd2, // xor edx, edx
	0x66, 0xf7, 0x36, 0x10, 0x7d, // div dword [blocks]
	0x66, 0x42, // inc edx
	0x66, 0xc1, 0xe2, 0x03, // shl edx, 3
	0x66, 0x89, 0x16, 0x08, 0x7d, // mov [packet.lba], edx
	0xbe, 0x00, 0x7d, // mov si, packet
	0xb8, 0x00, 0x43, // mov ax, 0x4300
	0xb2, 0x80, // mov dl, 0x80
	0xcd, 0x13, // int 0x13
	0xe2, 0xd0, // loop next
	0xeb, 0xca, // jmp tick
}

// WriteRandomBootDisk creates a raw image full of random data. A guest that boots from the image
// writes to random offsets below guestWriteRange, or halts if guestWriteRange is 0.
func WriteRandomBootDisk(path string, size, guestWriteRange int64) (err error) {
	sector := make([]byte, 512)
	copy(sector, bootCode)
	if guestWriteRange > 0 {
		copy(sector, writerCode)
		copy(sector[0x100:], []byte{0x10, 0, 8, 0, 0x00, 0x80, 0, 0})
		binary.LittleEndian.PutUint32(sector[0x110:], uint32(guestWriteRange/4096-1))
	}
	sector[510], sector[511] = 0x55, 0xaa
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	content := io.LimitReader(io.MultiReader(bytes.NewReader(sector), rand.NewChaCha8([32]byte{8})), size)
	_, err = io.CopyBuffer(struct{ io.Writer }{file}, content, make([]byte, 1<<20))
	return err
}

// DropPageCache flushes a file and drops it from the page cache.
func DropPageCache(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
}

// BytesReadByPID maps the PID of each process on the test hosts to the bytes it has read from files
// and sockets.
type BytesReadByPID map[int]processReads

type processReads struct {
	parent int
	bytes  int64
}

// BytesReadPerProcess returns how many bytes each process that is now running in the lab has read.
func (l *Lab) BytesReadPerProcess(ctx context.Context) (BytesReadByPID, error) {
	reads := BytesReadByPID{}
	for _, h := range l.hosts() {
		processes, err := h.Processes(ctx)
		if err != nil {
			return nil, err
		}
		for _, p := range processes {
			text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", p.PID))
			if fields := strings.Fields(string(text)); err == nil && len(fields) > 1 { // otherwise the process has exited
				var r processReads
				r.bytes, _ = strconv.ParseInt(fields[1], 10, 64)
				r.parent, _ = ParentPID(p.PID)
				reads[p.PID] = r
			}
		}
	}
	return reads, nil
}

// TotalSince returns the bytes read after the earlier sample by the processes that are still
// running and by their children.
func (r BytesReadByPID) TotalSince(before BytesReadByPID) (sum int64) {
	for _, now := range r {
		sum += now.bytes
	}
	for pid, previous := range before {
		// Subtract what the process had already read, unless those bytes are no longer in the sum.
		// When a process exits, the kernel adds its counter to that of its parent.
		for ancestor := pid; ancestor != 0; ancestor = before[ancestor].parent {
			if _, alive := r[ancestor]; alive {
				sum -= previous.bytes
				break
			}
		}
	}
	return sum
}
