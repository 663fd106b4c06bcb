package qga

import (
	"bytes"
	"encoding/json"
	"errors"
	"testing"
)

// FuzzDecode checks that reading any input terminates within the limits and that only valid JSON is
// accepted as a reply.
func FuzzDecode(f *testing.F) {
	for _, seed := range []string{
		"\xff{\"return\": 77}\n{\"return\": {}}\n", "\xff\xff{\"return\": 77}\n", "{\"return\"\xff{\"return\": 77}\n{\"error\": {\"class\": \"c\"}}\n",
		"\n\r\n\xff\n", "\xff{\"return\": 77.5}\n", "\xff{\"return\": [77]}\n", "login: \x00\xff",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		r := newReader(bytes.NewReader(data))
		if r.skipTo(77) == nil && !bytes.ContainsRune(data, '7') {
			t.Fatal("skipTo succeeded on input without the sync id")
		}
		for range 100 {
			line, err := r.line()
			if err != nil {
				return
			}
			if len(line) > maxLine {
				t.Fatalf("a line of %d bytes", len(line))
			}
			var ns int64
			var refused *Error
			if err := decodeReply(line, &ns); err != nil && !errors.As(err, &refused) && !errors.Is(err, errProtocol) {
				t.Fatalf("unclassified error: %v", err)
			} else if err == nil && !json.Valid(line) {
				t.Fatalf("a reply with invalid JSON was accepted: %q", line)
			}
		}
	})
}
