package postcopy

import (
	"encoding/binary"
	"errors"
)

// Constants of QEMU's migration stream, which is big-endian. See savevm.c, ram.c and migration.c in
// QEMU's migration directory.
const (
	magic   = 0x5145564d
	version = 3
	header  = 8 // magic and version

	markEnd     = 0x00
	markStart   = 0x01
	markPart    = 0x02
	markLast    = 0x03
	markCommand = 0x08
	markFooter  = 0x7e

	sectionID     = 0x7fffffff // avoids QEMU's own IDs, which count up from 0
	memoryVersion = 4

	commandReturnPath = 1
	commandPing       = 2
	commandAdvise     = 3
	commandListen     = 4
	commandRun        = 5
	commandDiscard    = 6
	commandPackage    = 7

	flagZero     = 0x02 // a page filled with one byte value
	flagPage     = 0x08
	flagEnd      = 0x10
	flagContinue = 0x20 // same RAM block as the previous page

	saysEnd    = 1
	saysPong   = 2
	saysWantIn = 3 // page request that names its RAM block
	saysWant   = 4 // page request for the last named RAM block
)

// PageSize is the size in bytes of the pages that QEMU places.
const Page = 4096

// errNotState means that the data is not a QEMU device state.
var errState = errors.New("not a QEMU device state")

var zeroes [Page]byte

// RAMBlock is a QEMU RAM block other than the guest's main RAM. It must be loaded before the guest
// runs. Content is padded with zeroes to Size.
type Block struct {
	Name    string
	Size    int64 // in bytes; a multiple of PageSize
	Content []byte
}

func command(out []byte, word uint16, data []byte) []byte {
	out = append(out, markCommand)
	out = binary.BigEndian.AppendUint16(out, word)
	out = binary.BigEndian.AppendUint16(out, uint16(len(data)))
	return append(out, data...)
}

func name(out []byte, text string) []byte {
	return append(append(out, byte(len(text))), text...)
}

// appendSectionHeader opens a RAM section, and appendSectionFooter closes it.
func openMemory(out []byte, mark byte) []byte {
	out = append(out, mark)
	out = binary.BigEndian.AppendUint32(out, sectionID)
	if mark == markStart {
		out = name(out, "ram")
		out = binary.BigEndian.AppendUint32(out, 0) // instance ID
		out = binary.BigEndian.AppendUint32(out, memoryVersion)
	}
	return out
}

func closeMemory(out []byte) []byte {
	out = binary.BigEndian.AppendUint64(out, flagEnd)
	out = append(out, markFooter)
	return binary.BigEndian.AppendUint32(out, sectionID)
}

// appendPage appends one page. An empty block name means the same block as the previous page.
func onePage(out []byte, block string, offset int64, data []byte) []byte {
	zero := len(data) == 0 || [Page]byte(data) == zeroes
	word := uint64(offset) | flagPage
	if zero {
		word = uint64(offset) | flagZero
	}
	if block == "" {
		word |= flagContinue
	}
	out = binary.BigEndian.AppendUint64(out, word)
	if block != "" {
		out = name(out, block)
	}
	if zero {
		return append(out, 0)
	}
	return append(out, data...)
}

// appendBlock appends all pages of a block.
func wholeBlock(out []byte, b Block) []byte {
	block := b.Name
	for at := int64(0); at < b.Size; at += Page {
		var data []byte
		if rest := b.Content[min(at, int64(len(b.Content))):]; len(rest) >= Page {
			data = rest[:Page]
		} else if len(rest) > 0 {
			data = append(append([]byte{}, rest...), zeroes[len(rest):]...)
		}
		out = onePage(out, block, at, data)
		block = ""
	}
	return out
}

// buildPreamble returns the start of the stream: the other RAM blocks, and then the device state.
// The device state is sent as a packaged command, because devices request pages while they load.
func opening(state []byte, ram string, blocks []Block) ([]byte, error) {
	if len(state) <= header || binary.BigEndian.Uint32(state) != magic || binary.BigEndian.Uint32(state[4:]) != version || state[len(state)-1] != markEnd {
		return nil, errState
	}
	out := append([]byte{}, state[:header]...)
	out = command(out, commandReturnPath, nil)
	sizes := binary.BigEndian.AppendUint64(nil, Page) // page size summary of all RAM blocks
	out = command(out, commandAdvise, binary.BigEndian.AppendUint64(sizes, Page))
	out = openMemory(out, markStart)
	for _, b := range blocks {
		out = wholeBlock(out, b)
	}
	out = closeMemory(out)
	// The RAM is already empty. But without a discard command, QEMU assumes that it is still in the
	// pre-copy phase and hangs.
	first := append(name([]byte{0}, ram), 0)
	first = binary.BigEndian.AppendUint64(first, 0)
	out = command(out, commandDiscard, binary.BigEndian.AppendUint64(first, Page))
	devices := command(nil, commandListen, nil)
	devices = append(devices, state[header:len(state)-1]...)
	devices = command(devices, commandRun, nil)
	out = command(out, commandPackage, binary.BigEndian.AppendUint32(nil, uint32(len(devices))))
	return append(out, devices...), nil
}
