package vmatest

import (
	"bytes"
	"crypto/md5"
	"encoding/binary"
)

const (
	block   = 4 << 10
	cluster = 16 * block
)

// BuildBackup returns a backup with the given guest configuration and disks. diskNames holds the
// name of each disk, such as drive-scsi0.
func BuildBackup(config string, diskNames []string, disks [][]byte) []byte {
	head, blob := make([]byte, 12288), []byte{0} // blob offset 0 means "none"
	put := func(data []byte) uint32 {
		at := len(blob)
		blob = append(binary.LittleEndian.AppendUint16(blob, uint16(len(data))), data...)
		return uint32(at)
	}
	order := binary.BigEndian
	copy(head, "VMA\x00\x00\x00\x00\x01")
	copy(head[8:24], "0123456789abcdef")
	order.PutUint32(head[2044:], put([]byte("qemu-server.conf\x00")))
	order.PutUint32(head[3068:], put([]byte(config)))
	for i, name := range diskNames {
		device := head[4096+32*(i+1):]
		order.PutUint32(device, put([]byte(name+"\x00")))
		order.PutUint64(device[8:], uint64(len(disks[i])))
	}
	order.PutUint32(head[48:], uint32(len(head)))
	order.PutUint32(head[52:], uint32(len(blob)))
	head = append(head, blob...)
	head = append(head, make([]byte, (512-len(head)%512)%512)...)
	order.PutUint32(head[56:], uint32(len(head)))
	sum := md5.Sum(head)
	copy(head[32:], sum[:])

	out, infos, data := head, []uint64(nil), []byte(nil)
	flush := func() {
		extent := make([]byte, 512)
		copy(extent, "VMAE")
		order.PutUint16(extent[6:], uint16(len(data)/block))
		copy(extent[8:24], "0123456789abcdef")
		for i, info := range infos {
			order.PutUint64(extent[40+8*i:], info)
		}
		sum := md5.Sum(extent)
		copy(extent[24:], sum[:])
		out, infos, data = append(append(out, extent...), data...), nil, nil
	}
	for i, disk := range disks {
		for at := 0; at < len(disk); at += cluster {
			mask := uint64(0)
			for j := range 16 {
				if from := at + j*block; from < len(disk) {
					piece := make([]byte, block)
					if copy(piece, disk[from:]); !bytes.Equal(piece, make([]byte, block)) {
						mask |= 1 << j
						data = append(data, piece...)
					}
				}
			}
			if infos = append(infos, mask<<48|uint64(i+1)<<32|uint64(at/cluster)); len(infos) == 59 {
				flush()
			}
		}
	}
	flush()
	return out
}
