package cloudinit

import (
	"encoding/binary"
	"fmt"
	"strings"
	"unicode/utf16"
)

// imageSize is the size in bytes of every seed image.
const imageSize = 128 * sectorSize

const (
	sectorSize  = 2048
	volumeLabel = "cidata" // cloud-init finds the seed by this volume label
)

// Layout of the file system, in sectors. Every structure exists twice: once with upper-case ISO
// 9660 names and once with Joliet names.
const (
	primaryDescriptorSector = 16 + iota
	jolietDescriptorSector
	terminatorSector
	pathTablesSector  // four path tables: each tree in both byte orders
	_                 //
	_                 //
	_                 //
	primaryRootSector //
	jolietRootSector
	firstFileSector
)

// BuildSeedISO returns the seed disk of a guest as an ISO 9660 image.
func (c *CloudInit) BuildSeedISO(g GuestIdentity) ([]byte, error) {
	image := make([]byte, imageSize)
	files := c.files(g)
	fileSectors := make([]int, len(files))
	next := firstFileSector
	for i, f := range files {
		fileSectors[i] = next
		if next += (len(f.text) + sectorSize - 1) / sectorSize; next > imageSize/sectorSize {
			return nil, fmt.Errorf("the cloud-init data is larger than %d bytes", imageSize-firstFileSector*sectorSize)
		}
		copy(image[fileSectors[i]*sectorSize:], f.text)
	}
	for kind, root := range []int{primaryRootSector, jolietRootSector} {
		joliet := kind == 1
		copy(image[(primaryDescriptorSector+kind)*sectorSize:], volumeDescriptor(joliet, root))
		for order, bytes := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
			table := image[(pathTablesSector+2*kind+order)*sectorSize:]
			table[0] = 1 // length of the root's name
			bytes.PutUint32(table[2:], uint32(root))
			bytes.PutUint16(table[6:], 1)
		}
		dir := append(directoryRecord("\x00", root, sectorSize, true), directoryRecord("\x01", root, sectorSize, true)...)
		for i, f := range files {
			name := strings.ToUpper(f.name) + ".;1"
			if joliet {
				name = encodeUTF16BE(f.name + ";1")
			}
			dir = append(dir, directoryRecord(name, fileSectors[i], len(f.text), false)...)
		}
		copy(image[root*sectorSize:], dir)
	}
	copy(image[terminatorSector*sectorSize:], "\xffCD001\x01")
	return image, nil
}

// volumeDescriptor returns the primary or the Joliet volume descriptor.
func volumeDescriptor(joliet bool, root int) []byte {
	d := make([]byte, sectorSize)
	d[0], d[6], d[881] = 1, 1, 1
	copy(d[1:], "CD001")
	write := func(from, to int, text string) {
		blank := " "
		if joliet {
			text, blank = encodeUTF16BE(text), "\x00 "
		}
		copy(d[from:to], text+strings.Repeat(blank, to-from))
	}
	if joliet {
		d[0] = 2
		copy(d[88:], "%/E")
	}
	write(8, 40, "")
	write(40, 72, volumeLabel)
	putBothEndian32(d[80:], imageSize/sectorSize)
	putBothEndian16(d[120:], 1)
	putBothEndian16(d[124:], 1)
	putBothEndian16(d[128:], sectorSize)
	putBothEndian32(d[132:], 10) // path table size in bytes
	tables := pathTablesSector
	if joliet {
		tables += 2
	}
	binary.LittleEndian.PutUint32(d[140:], uint32(tables))
	binary.BigEndian.PutUint32(d[148:], uint32(tables+1))
	copy(d[156:], directoryRecord("\x00", root, sectorSize, true))
	for _, field := range [][2]int{{190, 318}, {318, 446}, {446, 574}, {574, 702}, {702, 739}, {739, 776}, {776, 813}} {
		write(field[0], field[1], "")
	}
	for _, date := range []int{813, 830, 847, 864} {
		copy(d[date:], "0000000000000000\x00")
	}
	return d
}

// directoryRecord returns an ISO 9660 directory entry.
func directoryRecord(name string, at, size int, dir bool) []byte {
	r := make([]byte, 33+len(name)+(len(name)+1)%2)
	r[0], r[32] = byte(len(r)), byte(len(name))
	putBothEndian32(r[2:], uint32(at))
	putBothEndian32(r[10:], uint32(size))
	copy(r[18:], []byte{120, 1, 1}) // fixed date 2020-01-01, for reproducible images
	if dir {
		r[25] = 2
	}
	putBothEndian16(r[28:], 1)
	copy(r[33:], name)
	return r
}

func putBothEndian32(to []byte, n uint32) {
	binary.LittleEndian.PutUint32(to, n)
	binary.BigEndian.PutUint32(to[4:], n)
}

func putBothEndian16(to []byte, n uint16) {
	binary.LittleEndian.PutUint16(to, n)
	binary.BigEndian.PutUint16(to[2:], n)
}

// encodeUTF16BE encodes text as Joliet requires.
func encodeUTF16BE(text string) string {
	var out []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		out = binary.BigEndian.AppendUint16(out, unit)
	}
	return string(out)
}
