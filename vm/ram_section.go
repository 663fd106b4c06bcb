package vm

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Constants of QEMU's migration stream, which is big-endian; see migration/savevm.c and ram.c.
const (
	streamMagic       = 0x5145564d
	streamVersion     = 3
	streamHeaderSize  = 8 // magic and version, in bytes
	sectionFull       = 0x04
	sectionFooter     = 0x7e
	sectionID         = 0x7fffffff // unused by QEMU, which counts from 0
	ramSectionVersion = 4

	flagZero     = 0x02 // a page filled with a single byte value
	flagSizes    = 0x04 // the list of RAM blocks and their sizes
	flagPage     = 0x08
	flagEnd      = 0x10
	flagContinue = 0x20 // same block as the previous page
)

// errNotDeviceState means that the data is not a QEMU migration stream.
var errNotDeviceState = errors.New("not a QEMU device state")

var zeroPage [videoPage]byte

// InsertRAMBlock returns deviceState with an added migration stream section that holds the full
// content of one RAM block. The section precedes the device sections, because devices read that
// memory while they load. Other RAM blocks are unaffected.
func InsertRAMBlock(deviceState []byte, blockName string, content []byte) ([]byte, error) {
	return insertRAMSection(deviceState, blockName, content, true)
}

// insertRAMBlockPrefix is like InsertRAMBlock for only the first pages of a block.
func insertRAMBlockPrefix(state []byte, block string, content []byte) ([]byte, error) {
	return insertRAMSection(state, block, content, false)
}

func insertRAMSection(state []byte, block string, content []byte, fullBlock bool) ([]byte, error) {
	if len(state) < streamHeaderSize || binary.BigEndian.Uint32(state) != streamMagic || binary.BigEndian.Uint32(state[4:]) != streamVersion {
		return nil, fmt.Errorf("add memory to a state: %w", errNotDeviceState)
	}
	if len(content) == 0 || len(content)%videoPage != 0 || block == "" || len(block) > 255 {
		return nil, fmt.Errorf("add memory to a state: %d bytes of block %q", len(content), block)
	}
	out := make([]byte, 0, len(state)+len(content)+len(content)/videoPage*9+1024)
	out = append(out, state[:streamHeaderSize]...)
	out = append(out, sectionFull)
	out = binary.BigEndian.AppendUint32(out, sectionID)
	out = appendName(out, "ram")
	out = binary.BigEndian.AppendUint32(out, 0) // instance ID
	out = binary.BigEndian.AppendUint32(out, ramSectionVersion)
	if fullBlock {
		out = binary.BigEndian.AppendUint64(out, uint64(len(content))|flagSizes)
		out = appendName(out, block)
		out = binary.BigEndian.AppendUint64(out, uint64(len(content)))
	}
	for off := 0; off < len(content); off += videoPage {
		out = appendPage(out, block, uint64(off), content[off:off+videoPage])
	}
	out = binary.BigEndian.AppendUint64(out, flagEnd)
	out = append(out, sectionFooter)
	out = binary.BigEndian.AppendUint32(out, sectionID)
	return append(out, state[streamHeaderSize:]...), nil
}

func appendPage(out []byte, block string, offset uint64, data []byte) []byte {
	zero := [videoPage]byte(data) == zeroPage
	pageHeader := offset | flagPage
	if zero {
		pageHeader = offset | flagZero
	}
	if offset > 0 {
		pageHeader |= flagContinue
	}
	out = binary.BigEndian.AppendUint64(out, pageHeader)
	if offset == 0 {
		out = appendName(out, block)
	}
	if zero {
		return append(out, 0)
	}
	return append(out, data...)
}

func appendName(out []byte, text string) []byte {
	return append(append(out, byte(len(text))), text...)
}
