package cloudinit

import (
	"encoding/binary"
	"fmt"
	"strings"
	"unicode/utf16"
)

// ImageSize is the size in bytes of every seed image.
const Size = 128 * sector

const (
	sector = 2048
	label  = "cidata" // cloud-init finds the seed by this volume label
)

// Layout of the file system, in sectors. Every structure exists twice: once with upper-case ISO
// 9660 names and once with Joliet names.
const (
	atPlain = 16 + iota
	atJoliet
	atEnd
	atTables    // four path tables: each tree in both byte orders
	_           //
	_           //
	_           //
	atPlainRoot //
	atJolietRoot
	atFiles
)

// Image returns the seed disk of a guest as an ISO 9660 image.
func (c *CloudInit) Image(g Guest) ([]byte, error) {
	image := make([]byte, Size)
	files := c.files(g)
	places := make([]int, len(files))
	next := atFiles
	for i, f := range files {
		places[i] = next
		if next += (len(f.text) + sector - 1) / sector; next > Size/sector {
			return nil, fmt.Errorf("what cloud-init is told has more than %d bytes", Size-atFiles*sector)
		}
		copy(image[places[i]*sector:], f.text)
	}
	for kind, root := range []int{atPlainRoot, atJolietRoot} {
		joliet := kind == 1
		copy(image[(atPlain+kind)*sector:], descriptor(joliet, root))
		for order, bytes := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
			table := image[(atTables+2*kind+order)*sector:]
			table[0] = 1 // length of the root's name
			bytes.PutUint32(table[2:], uint32(root))
			bytes.PutUint16(table[6:], 1)
		}
		dir := append(record("\x00", root, sector, true), record("\x01", root, sector, true)...)
		for i, f := range files {
			name := strings.ToUpper(f.name) + ".;1"
			if joliet {
				name = wide(f.name + ";1")
			}
			dir = append(dir, record(name, places[i], len(f.text), false)...)
		}
		copy(image[root*sector:], dir)
	}
	copy(image[atEnd*sector:], "\xffCD001\x01")
	return image, nil
}

// volumeDescriptor returns the primary or the Joliet volume descriptor.
func descriptor(joliet bool, root int) []byte {
	d := make([]byte, sector)
	d[0], d[6], d[881] = 1, 1, 1
	copy(d[1:], "CD001")
	write := func(from, to int, text string) {
		blank := " "
		if joliet {
			text, blank = wide(text), "\x00 "
		}
		copy(d[from:to], text+strings.Repeat(blank, to-from))
	}
	if joliet {
		d[0] = 2
		copy(d[88:], "%/E")
	}
	write(8, 40, "")
	write(40, 72, label)
	both32(d[80:], Size/sector)
	both16(d[120:], 1)
	both16(d[124:], 1)
	both16(d[128:], sector)
	both32(d[132:], 10) // path table size in bytes
	tables := atTables
	if joliet {
		tables += 2
	}
	binary.LittleEndian.PutUint32(d[140:], uint32(tables))
	binary.BigEndian.PutUint32(d[148:], uint32(tables+1))
	copy(d[156:], record("\x00", root, sector, true))
	for _, field := range [][2]int{{190, 318}, {318, 446}, {446, 574}, {574, 702}, {702, 739}, {739, 776}, {776, 813}} {
		write(field[0], field[1], "")
	}
	for _, date := range []int{813, 830, 847, 864} {
		copy(d[date:], "0000000000000000\x00")
	}
	return d
}

// directoryRecord returns an ISO 9660 directory entry.
func record(name string, at, size int, dir bool) []byte {
	r := make([]byte, 33+len(name)+(len(name)+1)%2)
	r[0], r[32] = byte(len(r)), byte(len(name))
	both32(r[2:], uint32(at))
	both32(r[10:], uint32(size))
	copy(r[18:], []byte{120, 1, 1}) // fixed date 2020-01-01, for reproducible images
	if dir {
		r[25] = 2
	}
	both16(r[28:], 1)
	copy(r[33:], name)
	return r
}

func both32(to []byte, n uint32) {
	binary.LittleEndian.PutUint32(to, n)
	binary.BigEndian.PutUint32(to[4:], n)
}

func both16(to []byte, n uint16) {
	binary.LittleEndian.PutUint16(to, n)
	binary.BigEndian.PutUint16(to[2:], n)
}

// encodeUTF16BE encodes text as Joliet requires.
func wide(text string) string {
	var out []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		out = binary.BigEndian.AppendUint16(out, unit)
	}
	return string(out)
}
