package postcopy

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"testing"
)

// fakeConn replays QEMU's messages and records what is written to it.
type fakeConn struct {
	fromQEMU bytes.Reader
	toQEMU   bytes.Buffer
}

func (q *fakeConn) Read(p []byte) (int, error)  { return q.fromQEMU.Read(p) }
func (q *fakeConn) Write(p []byte) (int, error) { return q.toQEMU.Write(p) }
func (q *fakeConn) Close() error                { return nil }

func message(kind uint16, data ...[]byte) []byte {
	body := bytes.Join(data, nil)
	out := binary.BigEndian.AppendUint16(nil, kind)
	out = binary.BigEndian.AppendUint16(out, uint16(len(body)))
	return append(out, body...)
}

func pageRequest(offset uint64) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(nil, offset), PageSize)
}

// No page is sent twice, because QEMU would fail on a page that is already present.
func TestPagesAreSentOnce(t *testing.T) {
	q := &fakeConn{}
	f := newSource(q, "ram", 16*PageSize)
	data := bytes.Repeat([]byte{7}, 3*PageSize)
	clear(data[PageSize : 2*PageSize])
	size := func(put func() error) int {
		t.Helper()
		q.toQEMU.Reset()
		if err := put(); err != nil {
			t.Fatal(err)
		}
		return q.toQEMU.Len()
	}
	const section, named = 1 + 4 + 8 + 1 + 4, 4 // section framing; the block name, sent once
	whole := 2*(8+PageSize) + 8 + 1
	if n := size(func() error { return f.SendPages(2*PageSize, data) }); n != section+named+whole {
		t.Errorf("%d bytes for two pages and a zero one", n)
	}
	if n := size(func() error { return f.SendPages(2*PageSize, data) }); n != 0 {
		t.Errorf("%d bytes for pages already sent", n)
	}
	if n := size(func() error { return f.SendPages(PageSize, data[:2*PageSize]) }); n != section+8+PageSize {
		t.Errorf("%d bytes for one more page", n)
	}
	if !f.HasSent(4*PageSize) || f.HasSent(5*PageSize) {
		t.Error("HasSent does not match the pages sent")
	}
	if n := size(f.Finish); n != section+1 {
		t.Errorf("%d bytes for Finish", n)
	}
	if n := size(func() error { return f.SendPages(8*PageSize, data) }); n != 0 {
		t.Errorf("%d bytes after Finish", n)
	}
	for _, offset := range []int64{1, -PageSize, 14 * PageSize} {
		if f.SendPages(offset, data) == nil {
			t.Errorf("SendPages accepted the invalid offset %d", offset)
		}
	}
}

// NextRequest returns QEMU's page requests and rejects invalid messages.
func TestNextRequest(t *testing.T) {
	ram := []byte("\x03ram")
	for name, test := range map[string]struct {
		input []byte
		want  []int64
		last  error
	}{
		"pages": {
			bytes.Join([][]byte{
				message(returnPong, make([]byte, 4)),
				message(returnRequestPagesID, pageRequest(PageSize), ram),
				message(returnRequestPages, pageRequest(3*PageSize)),
				message(returnShut, make([]byte, 4)),
			}, nil),
			[]int64{PageSize, 3 * PageSize}, io.EOF,
		},
		"failed":      {message(returnShut, []byte{0, 0, 0, 1}), nil, errProtocol},
		"gone":        {message(returnRequestPages, pageRequest(0))[:7], nil, io.ErrUnexpectedEOF},
		"other block": {message(returnRequestPagesID, pageRequest(0), []byte("\x02pc")), nil, errProtocol},
		"outside":     {message(returnRequestPages, pageRequest(16*PageSize)), nil, errProtocol},
		"no page":     {message(returnRequestPages, pageRequest(5)), nil, errProtocol},
		"short":       {message(returnRequestPages, []byte{1}), nil, errProtocol},
		"unknown":     {message(99), nil, errProtocol},
	} {
		q := &fakeConn{}
		q.fromQEMU.Reset(test.input)
		f := newSource(q, "ram", 16*PageSize)
		for _, want := range test.want {
			if got, err := f.NextRequest(); got != want || err != nil {
				t.Errorf("%s: %d, %v instead of %d", name, got, err, want)
			}
		}
		if _, err := f.NextRequest(); !errors.Is(err, test.last) {
			t.Errorf("%s: %v instead of %v", name, err, test.last)
		}
	}
}

// buildPreamble rejects invalid device states, and appendBlock pads a short block with zeroes.
func TestPreamble(t *testing.T) {
	for _, bad := range [][]byte{nil, []byte("QEVM"), append([]byte("QEVM\x00\x00\x00\x03"), 1)} {
		if _, err := buildPreamble(bad, "ram", nil); !errors.Is(err, errNotState) {
			t.Errorf("%q: %v", bad, err)
		}
	}
	short := RAMBlock{Name: "rom", Size: 3 * PageSize, Content: bytes.Repeat([]byte{9}, PageSize+1)}
	if n := len(appendBlock(nil, short)); n != 2*(8+PageSize)+8+1+4 {
		t.Errorf("%d bytes for a block of which the last page is empty", n)
	}
}
