package nbd

import (
	"bytes"
	"encoding/binary"
	"errors"
	"testing"
)

// A read succeeds only if the chunks of its reply add up to the request.
func TestStructuredReplyMustCoverTheRead(t *testing.T) {
	for covered, want := range map[uint32]error{8: nil, 4: errProtocol} {
		waiter := &call{buf: []byte("previous"), result: make(chan error, 1)}
		client := &Client{pending: map[uint64]*call{1: waiter}}
		hole := binary.BigEndian.AppendUint32(make([]byte, 8), covered)
		err := client.structuredReply(bytes.NewReader(hole), chunk{flags: chunkFlagDone, kind: chunkOffsetHole, handle: 1, length: 12})
		if completed := len(waiter.result) == 1; !errors.Is(err, want) || completed != (want == nil) {
			t.Errorf("%d of 8 bytes: error %v, call completed %v; want error %v", covered, err, completed, want)
		}
	}
}
