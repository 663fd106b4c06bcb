package nbd

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"syscall"
)

// SparseDevice is a Device that knows its holes. The server reports them as base:allocation block
// status, so a client such as qemu-img does not read them.
//
// A client negotiates structured replies before it names an export. A server therefore offers block
// status only if all its Devices implement this interface.
type SparseDevice interface {
	// NextDataRange returns the first range at or after from that may contain non-zero bytes, or
	// io.EOF if there is none.
	NextDataRange(from int64) (start, end int64, err error)
}

const (
	// allocationID is the server's ID of the base:allocation context.
	allocationID = 1
	// maxDescriptors limits the extents in one block status reply. The client asks again for the
	// rest.
	maxDescriptors = 1024
	// maxReplyHeader is the length of the longest reply header: that of a structured data chunk,
	// including its offset field.
	maxReplyHeader = 28
)

// extensions are the protocol extensions that one client has negotiated.
type extensions struct {
	structured bool
	allocation *exportState // the export for which base:allocation is selected, or nil
}

// handleExtension replies to the options for structured replies and metadata contexts.
func (s *Server) handleExtension(to io.Writer, option uint32, body []byte, agreed *extensions) error {
	if option == optStructured {
		if len(body) != 0 {
			return reply(to, option, repErrInvalid, nil)
		}
		agreed.structured = true
		return reply(to, option, repAck, nil)
	}
	if option == optSetMeta {
		agreed.allocation = nil // NBD_OPT_SET_META_CONTEXT clears the previous selection even if it fails
	}
	name, queries, ok := parseMetaRequest(body)
	if !ok || !agreed.structured {
		return reply(to, option, repErrInvalid, nil)
	}
	export := s.exports[name]
	if export == nil {
		return reply(to, option, repErrUnknown, []byte("no export "+name))
	}
	listed := option == optListMeta && (len(queries) == 0 || slices.Contains(queries, "base:"))
	if listed || slices.Contains(queries, baseAllocation) {
		id := uint32(0) // replies to a list request carry no context IDs
		if option == optSetMeta {
			id, agreed.allocation = allocationID, export
		}
		if err := reply(to, option, repMeta, append(binary.BigEndian.AppendUint32(nil, id), baseAllocation...)); err != nil {
			return err
		}
	}
	return reply(to, option, repAck, nil)
}

// parseMetaRequest parses the body of NBD_OPT_LIST_META_CONTEXT and NBD_OPT_SET_META_CONTEXT.
func parseMetaRequest(body []byte) (export string, queries []string, ok bool) {
	export, body, ok = cutString(body)
	if !ok || len(body) < 4 {
		return "", nil, false
	}
	count, body := binary.BigEndian.Uint32(body), body[4:]
	for range count {
		var query string
		if query, body, ok = cutString(body); !ok {
			return "", nil, false
		}
		queries = append(queries, query)
	}
	return export, queries, len(body) == 0
}

// cutString splits off a string that is preceded by its length.
func cutString(raw []byte) (text string, rest []byte, ok bool) {
	if len(raw) < 4 || uint64(binary.BigEndian.Uint32(raw)) > uint64(len(raw)-4) {
		return "", nil, false
	}
	end := 4 + binary.BigEndian.Uint32(raw)
	return string(raw[4:end]), raw[end:], true
}

// blockStatus returns the payload of the reply to a block status request.
func (t *transmission) blockStatus(r request) ([]byte, error) {
	device, ok := t.export.Device.(SparseDevice)
	if !ok || t.agreed.allocation != t.export {
		return nil, syscall.EINVAL
	}
	limit := maxDescriptors
	if r.flags&cmdFlagReqOne != 0 {
		limit = 1
	}
	payload := binary.BigEndian.AppendUint32(nil, allocationID)
	at, end := int64(r.offset), int64(r.offset)+int64(r.length)
	describe := func(to int64, state uint32) {
		if to = min(to, end); to > at && limit > 0 {
			payload = binary.BigEndian.AppendUint32(payload, uint32(to-at))
			payload = binary.BigEndian.AppendUint32(payload, state)
			at, limit = to, limit-1
		}
	}
	for at < end && limit > 0 {
		start, stop, err := device.NextDataRange(at)
		switch {
		case errors.Is(err, io.EOF):
			start, stop = end, end
		case err != nil:
			return nil, err
		case stop <= at:
			return nil, fmt.Errorf("the device reports data from %d to %d when asked from %d", start, stop, at)
		}
		describe(start, stateHole|stateZero)
		describe(stop, 0)
	}
	return payload, nil
}

// appendChunkHeader appends the header of a structured reply to a read or block status request, for
// a payload of length bytes. Every such reply is a single chunk.
func appendChunkHeader(to []byte, r request, errCode uint32, length int) []byte {
	header := func(kind uint16, length int) []byte {
		to = binary.BigEndian.AppendUint32(to, magicStructured)
		to = binary.BigEndian.AppendUint16(to, chunkFlagDone)
		to = binary.BigEndian.AppendUint16(to, kind)
		to = binary.BigEndian.AppendUint64(to, r.handle)
		return binary.BigEndian.AppendUint32(to, uint32(length))
	}
	switch {
	case errCode != 0:
		return append(binary.BigEndian.AppendUint32(header(chunkError, 6), errCode), 0, 0) // with an empty message
	case r.kind == cmdBlockStatus:
		return header(chunkBlockStatus, length)
	case length == 0:
		return header(chunkNone, 0)
	}
	return binary.BigEndian.AppendUint64(header(chunkOffsetData, 8+length), r.offset)
}
