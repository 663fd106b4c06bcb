package nbd

import (
	"encoding/binary"
	"fmt"
	"io"
	"syscall"
)

// chunk is the header of one structured reply chunk.
type chunk struct {
	flags  uint16
	kind   uint16
	handle uint64
	length uint32
}

// structuredReply reads one chunk of a reply. The chunk with the done flag completes the call.
func (c *Client) structuredReply(in io.Reader, k chunk) error {
	waiter, err := c.lookupCall(k.handle, false)
	if err != nil {
		return err
	}
	switch {
	case k.kind == chunkNone:
		if k.length != 0 || k.flags&chunkFlagDone == 0 {
			err = fmt.Errorf("empty chunk with %d bytes: %w", k.length, errProtocol)
		}
	case k.kind == chunkOffsetData || k.kind == chunkOffsetHole:
		err = waiter.readRange(in, k)
	case k.kind == chunkBlockStatus:
		err = waiter.readStatus(in, k.length, c.metaID, c.isZero)
	case k.kind&chunkErrBit != 0:
		err = waiter.readError(in, k.length)
	default:
		err = fmt.Errorf("chunk of kind %d: %w", k.kind, errProtocol)
	}
	if err != nil || k.flags&chunkFlagDone == 0 {
		return err
	}
	// The chunks must cover the whole read. A gap would leave the buffer's previous content in the
	// result.
	if waiter.err == nil && waiter.filled != uint64(len(waiter.buf)) {
		return fmt.Errorf("reply covers %d of %d bytes: %w", waiter.filled, len(waiter.buf), errProtocol)
	}
	if _, err := c.lookupCall(k.handle, true); err != nil {
		return err
	}
	waiter.result <- waiter.err
	return nil
}

// readRange copies a data chunk into the call's buffer, or zeroes the range of a hole chunk.
func (w *call) readRange(in io.Reader, k chunk) error {
	if k.length < 8 || (k.kind == chunkOffsetHole && k.length != 12) {
		return fmt.Errorf("data chunk of %d bytes: %w", k.length, errProtocol)
	}
	var raw [12]byte
	head := raw[:8]
	if k.kind == chunkOffsetHole {
		head = raw[:12]
	}
	if _, err := io.ReadFull(in, head); err != nil {
		return err
	}
	length := uint64(k.length - 8)
	if k.kind == chunkOffsetHole {
		length = uint64(binary.BigEndian.Uint32(raw[8:]))
	}
	start := binary.BigEndian.Uint64(raw[:]) - uint64(w.off)
	if start > uint64(len(w.buf)) || length > uint64(len(w.buf))-start {
		return fmt.Errorf("data chunk outside of the request: %w", errProtocol)
	}
	part := w.buf[start : start+length]
	w.filled += length
	if k.kind == chunkOffsetHole {
		clear(part)
		return nil
	}
	_, err := io.ReadFull(in, part)
	return err
}

// stateDirty is the status flag of a dirty range in a qemu:dirty-bitmap context.
const stateDirty = 1

// isZero converts an extent's status flags to Extent.Zero for the client's metadata context.
func (c *Client) isZero(status uint32) bool {
	switch c.metaContext {
	case baseAllocation:
		return status&stateZero != 0
	case allocationDepth:
		return status < backingDepth
	}
	return status&stateDirty == 0
}

// maxStatus limits the size of a block status chunk in bytes. It is far above what QEMU sends (2047
// extents).
const maxStatus = 1 << 20

func (w *call) readStatus(in io.Reader, length, meta uint32, isZero func(status uint32) bool) error {
	if length < 12 || length > maxStatus || (length-4)%8 != 0 {
		return fmt.Errorf("block status chunk of %d bytes: %w", length, errProtocol)
	}
	raw := make([]byte, length)
	if _, err := io.ReadFull(in, raw); err != nil {
		return err
	}
	if binary.BigEndian.Uint32(raw) != meta {
		return fmt.Errorf("block status of another context: %w", errProtocol)
	}
	for at := 4; at < len(raw); at += 8 {
		run := int64(binary.BigEndian.Uint32(raw[at:]))
		if run == 0 {
			return fmt.Errorf("block status run of no bytes: %w", errProtocol)
		}
		w.extents = append(w.extents, Extent{Length: run, Zero: isZero(binary.BigEndian.Uint32(raw[at+4:]))})
	}
	return nil
}

func (w *call) readError(in io.Reader, length uint32) error {
	if length < 6 || length > maxOption {
		return fmt.Errorf("error chunk of %d bytes: %w", length, errProtocol)
	}
	raw := make([]byte, length)
	if _, err := io.ReadFull(in, raw); err != nil {
		return err
	}
	text := raw[6:]
	text = text[:min(len(text), int(binary.BigEndian.Uint16(raw[4:])))]
	if w.err == nil {
		w.err = syscall.Errno(binary.BigEndian.Uint32(raw))
		if len(text) > 0 {
			w.err = fmt.Errorf("%s: %w", text, w.err)
		}
	}
	return nil
}
