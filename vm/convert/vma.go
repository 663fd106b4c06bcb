package convert

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
)

// ErrNotVMA means that a file is not a Proxmox VE backup.
var ErrFormat = errors.New("it is no backup of Proxmox VE")

// errVMADamaged means that a backup is corrupt or truncated.
var errDamaged = errors.New("the backup is damaged or cut off; copy it again")

// Layout of the VMA format. All numbers are big-endian, except the lengths in the blob buffer.
const (
	headerFixed = 12288
	headerMost  = 16 << 20
	atSum       = 32
	atBlob      = 48 // blob offset, blob size and header size
	atNames     = 2044
	atConfigs   = atNames + 256*4
	atDevices   = 4096
	deviceSize  = 32

	extentHeader = 512
	extentBlocks = 59
	vmaBlock     = 4 << 10
	cluster      = 16 * vmaBlock
)

// VMADisk is a disk in a Proxmox VE backup.
type VmaDisk struct {
	Name string // such as drive-scsi0
	Size int64
	id   byte
}

// VMAReader reads a Proxmox VE backup (VMA) sequentially.
type Backup struct {
	Config []byte // qemu-server.conf
	Disks  []VmaDisk
	in     io.Reader
}

// NewVMAReader reads and validates the header of a backup.
func VmaOpen(in io.Reader) (*Backup, error) {
	head := make([]byte, headerFixed)
	if n, err := io.ReadFull(in, head); n < 8 || !bytes.HasPrefix(head, []byte("VMA\x00\x00\x00\x00\x01")) {
		return nil, ErrFormat
	} else if err != nil {
		return nil, errDamaged
	}
	word := func(at int) int { return int(binary.BigEndian.Uint32(head[at:])) }
	size, blobAt, blobSize := word(atBlob+8), word(atBlob), word(atBlob+4)
	if size < headerFixed || size > headerMost || blobAt < headerFixed || blobAt > size || blobSize > size-blobAt {
		return nil, errDamaged
	}
	head = append(head, make([]byte, size-headerFixed)...)
	if _, err := io.ReadFull(in, head[headerFixed:]); err != nil || !sound(head, atSum) {
		return nil, errDamaged
	}
	blob := head[blobAt : blobAt+blobSize]
	piece := func(at int) []byte {
		if at <= 0 || at+2 > len(blob) {
			return nil
		}
		length := int(binary.LittleEndian.Uint16(blob[at:]))
		return blob[at+2 : min(len(blob), at+2+length)]
	}
	text := func(at int) string { return strings.TrimRight(string(piece(at)), "\x00") }
	b := &Backup{in: in}
	for i := range 256 {
		if text(word(atNames+4*i)) == "qemu-server.conf" {
			b.Config = piece(word(atConfigs + 4*i))
		}
		device := atDevices + deviceSize*i
		bytes := int64(binary.BigEndian.Uint64(head[device+8:]))
		if name := text(word(device)); name != "" && bytes > 0 {
			b.Disks = append(b.Disks, VmaDisk{Name: name, Size: bytes, id: byte(i)})
		}
	}
	if b.Config == nil {
		return nil, fmt.Errorf("%w: it has no configuration of a guest", errDamaged)
	}
	return b, nil
}

// hasValidMD5 reports whether a header matches the MD5 sum at offset at. The sum is computed with
// that field zeroed, and the field is left zeroed.
func sound(head []byte, at int) bool {
	want := bytes.Clone(head[at : at+md5.Size])
	clear(head[at : at+md5.Size])
	got := md5.Sum(head)
	return bytes.Equal(got[:], want)
}

// Restore writes the disks of the backup to zeroed targets. targetFor returns the target for a disk
// name, or nil to skip that disk. onProgress receives the total bytes written.
func (b *Backup) Restore(ctx context.Context, to func(name string) io.WriterAt, tell func(bytes int64)) error {
	type target struct {
		io.WriterAt
		size int64
	}
	targets, done, missing := map[byte]target{}, int64(0), int64(0)
	for _, d := range b.Disks {
		targets[d.id] = target{to(d.Name), d.Size}
		missing += (d.Size + cluster - 1) / cluster // every cluster is listed, even an empty one
	}
	head, part := make([]byte, extentHeader), make([]byte, cluster)
	for {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if _, err := io.ReadFull(b.in, head); errors.Is(err, io.EOF) {
			if missing > 0 {
				return errDamaged
			}
			return nil
		} else if err != nil || !bytes.HasPrefix(head, []byte("VMAE")) || !sound(head, 24) {
			return errors.Join(errDamaged, err)
		}
		for i := range extentBlocks {
			info := binary.BigEndian.Uint64(head[40+8*i:])
			id, at, mask := byte(info>>32), int64(info&0xffffffff)*cluster, uint16(info>>48)
			if id == 0 {
				continue
			}
			t, known := targets[id]
			if !known || at >= t.size {
				return fmt.Errorf("%w: it has data of a disk that it does not have", errDamaged)
			}
			missing--
			for j := range 16 {
				if mask&(1<<j) == 0 {
					continue
				}
				if _, err := io.ReadFull(b.in, part[:vmaBlock]); err != nil {
					return errors.Join(errDamaged, err)
				}
				offset := at + int64(j)*vmaBlock
				if t.WriterAt == nil || offset >= t.size {
					continue
				}
				n, err := t.WriteAt(part[:min(vmaBlock, t.size-offset)], offset)
				if err != nil {
					return err
				}
				done += int64(n)
			}
		}
		tell(done)
	}
}
