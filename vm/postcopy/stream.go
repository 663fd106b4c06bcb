package postcopy

import (
	"encoding/binary"
	"errors"
)

// Constants of QEMU's migration stream, which is big-endian. See savevm.c, ram.c and migration.c in
// QEMU's migration directory.
const (
	magic      = 0x5145564d
	version    = 3
	headerSize = 8 // magic and version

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

	returnShut           = 1
	returnPong           = 2
	returnRequestPagesID = 3 // page request that names its RAM block
	returnRequestPages   = 4 // page request for the last named RAM block
)

// PageSize is the size in bytes of the pages that QEMU places.
const PageSize = 4096

// errNotState means that the data is not a QEMU device state.
var errNotState = errors.New("not a QEMU device state")

var zeroes [PageSize]byte

// RAMBlock is a QEMU RAM block other than the guest's main RAM. It must be loaded before the guest
// runs. Content is padded with zeroes to Size.
type RAMBlock struct {
	Name    string
	Size    int64 // in bytes; a multiple of PageSize
	Content []byte
}

func appendCommand(out []byte, code uint16, data []byte) []byte {
	out = append(out, markCommand)
	out = binary.BigEndian.AppendUint16(out, code)
	out = binary.BigEndian.AppendUint16(out, uint16(len(data)))
	return append(out, data...)
}

func appendName(out []byte, text string) []byte {
	return append(append(out, byte(len(text))), text...)
}

// appendSectionHeader opens a RAM section, and appendSectionFooter closes it.
func appendSectionHeader(out []byte, mark byte) []byte {
	out = append(out, mark)
	out = binary.BigEndian.AppendUint32(out, sectionID)
	if mark == markStart {
		out = appendName(out, "ram")
		out = binary.BigEndian.AppendUint32(out, 0) // instance ID
		out = binary.BigEndian.AppendUint32(out, memoryVersion)
	}
	return out
}

func appendSectionFooter(out []byte) []byte {
	out = binary.BigEndian.AppendUint64(out, flagEnd)
	out = append(out, markFooter)
	return binary.BigEndian.AppendUint32(out, sectionID)
}

// appendPage appends one page. An empty block name means the same block as the previous page.
func appendPage(out []byte, block string, offset int64, data []byte) []byte {
	zero := len(data) == 0 || [PageSize]byte(data) == zeroes
	addrFlags := uint64(offset) | flagPage
	if zero {
		addrFlags = uint64(offset) | flagZero
	}
	if block == "" {
		addrFlags |= flagContinue
	}
	out = binary.BigEndian.AppendUint64(out, addrFlags)
	if block != "" {
		out = appendName(out, block)
	}
	if zero {
		return append(out, 0)
	}
	return append(out, data...)
}

// appendBlock appends all pages of a block.
func appendBlock(out []byte, b RAMBlock) []byte {
	block := b.Name
	for at := int64(0); at < b.Size; at += PageSize {
		var data []byte
		if rest := b.Content[min(at, int64(len(b.Content))):]; len(rest) >= PageSize {
			data = rest[:PageSize]
		} else if len(rest) > 0 {
			data = append(append([]byte{}, rest...), zeroes[len(rest):]...)
		}
		out = appendPage(out, block, at, data)
		block = ""
	}
	return out
}

// buildPreamble returns the start of the migration stream: the RAM blocks other than the guest's
// main RAM, and then the device state. The device state is wrapped in MIG_CMD_PACKAGED, which QEMU
// reads in full before loading it. That leaves the stream free for the pages that devices request
// while they load.
func buildPreamble(state []byte, ram string, blocks []RAMBlock) ([]byte, error) {
	if len(state) <= headerSize || binary.BigEndian.Uint32(state) != magic || binary.BigEndian.Uint32(state[4:]) != version || state[len(state)-1] != markEnd {
		return nil, errNotState
	}
	out := append([]byte{}, state[:headerSize]...)
	out = appendCommand(out, commandReturnPath, nil)
	sizes := binary.BigEndian.AppendUint64(nil, PageSize) // page size summary of all RAM blocks
	out = appendCommand(out, commandAdvise, binary.BigEndian.AppendUint64(sizes, PageSize))
	out = appendSectionHeader(out, markStart)
	for _, b := range blocks {
		out = appendBlock(out, b)
	}
	out = appendSectionFooter(out)
	// Send one discard command although the guest's RAM is already empty. Without one, QEMU assumes
	// that it is still in the pre-copy phase and hangs.
	discard := append(appendName([]byte{0}, ram), 0)
	discard = binary.BigEndian.AppendUint64(discard, 0)
	out = appendCommand(out, commandDiscard, binary.BigEndian.AppendUint64(discard, PageSize))
	devices := appendCommand(nil, commandListen, nil)
	devices = append(devices, state[headerSize:len(state)-1]...)
	devices = appendCommand(devices, commandRun, nil)
	out = appendCommand(out, commandPackage, binary.BigEndian.AppendUint32(nil, uint32(len(devices))))
	return append(out, devices...), nil
}
