package qga

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

const (
	// maxLine limits the length of a reply. The commands in this package have short replies.
	maxLine = 4 << 10
	// maxSkipped limits the data skipped before the reply to a sync. It exceeds the stale data that
	// the port and its socket can buffer.
	maxSkipped = 1 << 20
)

// reader splits the agent's stream into replies.
type reader struct{ in *bufio.Reader }

func newReader(r io.Reader) *reader { return &reader{bufio.NewReaderSize(r, maxLine)} }

// line returns the next non-empty line. The result is valid until the next read.
func (r *reader) line() ([]byte, error) {
	for skipped := 0; skipped < maxLine; {
		line, err := r.in.ReadSlice('\n')
		if errors.Is(err, bufio.ErrBufferFull) {
			return nil, fmt.Errorf("%w: a line is longer than %d bytes", errProtocol, maxLine)
		}
		if err != nil {
			return nil, err
		}
		if skipped += len(line); len(bytes.TrimSpace(line)) > 0 {
			return line, nil
		}
	}
	return nil, fmt.Errorf("%w: nothing but empty lines", errProtocol)
}

// skipTo discards input up to and including the delimited reply with this ID.
func (r *reader) skipTo(id int64) error {
	for skipped := 0; skipped < maxSkipped; {
		part, err := r.in.ReadSlice(syncByte)
		skipped += len(part)
		if errors.Is(err, bufio.ErrBufferFull) {
			continue
		}
		if err != nil {
			return err
		}
		// Two syncBytes can follow each other, if this client's guest-sync-delimited has cut off
		// the reply to an earlier one.
		next, err := r.in.Peek(1)
		if err != nil {
			return err
		}
		if next[0] == syncByte {
			continue
		}
		// Parsing a candidate reply costs more than skipping bytes, so it counts as a full line
		// towards maxSkipped.
		skipped += maxLine
		line, err := r.line()
		if errors.Is(err, errProtocol) {
			continue
		}
		if err != nil {
			return err
		}
		if end := bytes.LastIndexByte(line, syncByte); end >= 0 {
			line = line[end+1:]
		}
		var got int64
		if decodeReply(line, &got) == nil && got == id {
			return nil
		}
	}
	return fmt.Errorf("%w: too much data before the reply to guest-sync-delimited", errProtocol)
}

// decodeReply parses one reply. It returns an *Error for an error reply.
func decodeReply(line []byte, reply any) error {
	var answer struct {
		Return json.RawMessage `json:"return"`
		Error  *Error          `json:"error"`
	}
	if err := json.Unmarshal(line, &answer); err != nil {
		return fmt.Errorf("%w: %w", errProtocol, err)
	}
	switch {
	case answer.Error != nil:
		return answer.Error
	case answer.Return == nil, bytes.Equal(answer.Return, []byte("null")): // null would leave reply unchanged
		return fmt.Errorf("%w: an answer without a result", errProtocol)
	case reply == nil:
		return nil
	}
	if err := json.Unmarshal(answer.Return, reply); err != nil {
		return fmt.Errorf("%w: an unexpected result: %w", errProtocol, err)
	}
	return nil
}
