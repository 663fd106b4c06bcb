package qmp

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"
)

// maxMessage limits the size of a message from QEMU, so that a compromised QEMU cannot exhaust the
// agent's memory. The largest known message, the schema, is 250 KB.
const maxMessage = 64 << 20

// message is a greeting, reply or event from QEMU.
type message struct {
	QMP       *greeting       `json:"QMP"`
	ID        json.RawMessage `json:"id"`
	Return    json.RawMessage `json:"return"`
	Error     *errorBody      `json:"error"`
	Event     string          `json:"event"`
	Data      json.RawMessage `json:"data"`
	Timestamp timestamp       `json:"timestamp"`
}

type greeting struct {
	Capabilities []json.RawMessage `json:"capabilities"`
}

type errorBody struct {
	Class string `json:"class"`
	Desc  string `json:"desc"`
}

type timestamp struct {
	Seconds      int64 `json:"seconds"`
	Microseconds int64 `json:"microseconds"`
}

func (t timestamp) time() time.Time { return time.Unix(t.Seconds, t.Microseconds*1000) }

// id returns the reply's ID, or "" if the ID is not a string and so cannot be from this client.
func (m *message) id() string {
	var id string
	if json.Unmarshal(m.ID, &id) != nil {
		return ""
	}
	return id
}

func (m *message) isReply() bool { return m.Return != nil || m.Error != nil }

// hasCapability reports whether the greeting lists the capability. Entries that are not strings are
// ignored.
func (g *greeting) hasCapability(capability string) bool {
	for _, raw := range g.Capabilities {
		var name string
		if json.Unmarshal(raw, &name) == nil && name == capability {
			return true
		}
	}
	return false
}

// decoder splits QEMU's byte stream into messages.
type decoder struct {
	json *json.Decoder
	in   *limitedReader
	max  int // maximum message size in bytes
}

func newDecoder(r io.Reader, max int) *decoder {
	in := &limitedReader{r: r}
	return &decoder{json: json.NewDecoder(in), in: in, max: max}
}

// next returns the next message. Connection errors are returned unchanged. Any other error wraps
// ErrProtocol and leaves the decoder unusable.
func (d *decoder) next() (message, error) {
	d.in.remaining = d.max
	var m message
	err := d.json.Decode(&m)
	var syntax *json.SyntaxError
	var wrongType *json.UnmarshalTypeError
	if errors.As(err, &syntax) || errors.As(err, &wrongType) || errors.Is(err, errTooLong) {
		return message{}, fmt.Errorf("%w: %w", ErrProtocol, err)
	}
	return m, err
}

var errTooLong = errors.New("a message is too long")

// limitedReader fails with errTooLong once it has read remaining bytes.
type limitedReader struct {
	r         io.Reader
	remaining int
}

func (l *limitedReader) Read(p []byte) (int, error) {
	if l.remaining <= 0 {
		return 0, errTooLong
	}
	n, err := l.r.Read(p)
	l.remaining -= n
	return n, err
}
