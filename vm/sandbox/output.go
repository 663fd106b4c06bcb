package sandbox

import (
	"bytes"
	"cmp"
)

// MessageLimit is the default limit of an Output.
const MessageLimit = 64 << 10

// Output keeps the beginning of what a tool prints, so that the tool cannot exhaust this process's memory. It
// discards the rest without an error, which would cost the tool its exit code.
type Output struct {
	Limit int // in bytes; 0 means MessageLimit
	data  []byte
}

func (o *Output) Write(p []byte) (int, error) {
	room := cmp.Or(o.Limit, MessageLimit) - len(o.data)
	o.data = append(o.data, p[:min(len(p), room)]...)
	return len(p), nil
}

// Bytes returns what has been kept.
func (o *Output) Bytes() []byte { return o.data }

// String omits a last line that the limit may have cut, so that a caller can parse every line.
func (o *Output) String() string {
	if end := bytes.LastIndexByte(o.data, '\n'); end >= 0 && len(o.data) == cmp.Or(o.Limit, MessageLimit) {
		return string(o.data[:end+1])
	}
	return string(o.data)
}
