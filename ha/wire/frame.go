package wire

import (
	"encoding/binary"
	"fmt"
)

// AppendFrame appends a frame to dst, for callers that write to the connection themselves.
func AppendFrame(dst []byte, maxFrameBytes int, kind FrameKind, body any) ([]byte, error) {
	start := len(dst)
	framed, err := appendValue(append(dst, make([]byte, headerSize)...), uint8(kind))
	if err == nil {
		framed, err = appendValue(framed, body)
	}
	if err != nil {
		return dst, err
	}
	size := len(framed) - start - headerSize
	if size > maxFrameBytes {
		return dst, fmt.Errorf("encode frame of kind %d, %d bytes (limit %d): %w", kind, size, maxFrameBytes, errFrameTooLarge)
	}
	binary.BigEndian.PutUint32(framed[start:], uint32(size))
	return framed, nil
}

// CutFrame parses the frame at the start of data and returns its total size, its kind and its body,
// which aliases data. size is 0 if data does not yet hold the whole frame.
func CutFrame(data []byte, maxFrameBytes int) (size int, kind FrameKind, body []byte, err error) {
	if len(data) < headerSize {
		return 0, 0, nil, nil
	}
	size = int(binary.BigEndian.Uint32(data))
	if size > maxFrameBytes {
		return 0, 0, nil, fmt.Errorf("receive frame of %d bytes (limit %d): %w", size, maxFrameBytes, errFrameTooLarge)
	}
	size += headerSize
	if len(data) < size {
		return 0, 0, nil, nil
	}
	kind, body, err = splitFrame(data[headerSize:size])
	return size, kind, body, err
}
