package postcopy

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"testing"
)

// fakeConn replays QEMU's messages and records what is written to it.
type qemu struct {
	says  bytes.Reader
	heard bytes.Buffer
}

func (q *qemu) Read(p []byte) (int, error)  { return q.says.Read(p) }
func (q *qemu) Write(p []byte) (int, error) { return q.heard.Write(p) }
func (q *qemu) Close() error                { return nil }

func message(kind uint16, data ...[]byte) []byte {
	body := bytes.Join(data, nil)
	out := binary.BigEndian.AppendUint16(nil, kind)
	out = binary.BigEndian.AppendUint16(out, uint16(len(body)))
	return append(out, body...)
}

func page(offset uint64) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(nil, offset), Page)
}

// No page is sent twice, because QEMU would fail on a page that is already present.
func TestPagesGoOnce(t *testing.T) {
	q := &qemu{}
	f := newFeed(q, "ram", 16*Page)
	data := bytes.Repeat([]byte{7}, 3*Page)
	clear(data[Page : 2*Page])
	size := func(put func() error) int {
		t.Helper()
		q.heard.Reset()
		if err := put(); err != nil {
			t.Fatal(err)
		}
		return q.heard.Len()
	}
	const section, named = 1 + 4 + 8 + 1 + 4, 4 // section framing; the block name, sent once
	whole := 2*(8+Page) + 8 + 1
	if n := size(func() error { return f.Put(2*Page, data) }); n != section+named+whole {
		t.Errorf("%d bytes for two pages and a zero one", n)
	}
	if n := size(func() error { return f.Put(2*Page, data) }); n != 0 {
		t.Errorf("%d bytes for pages that are there", n)
	}
	if n := size(func() error { return f.Put(Page, data[:2*Page]) }); n != section+8+Page {
		t.Errorf("%d bytes for one more page", n)
	}
	if !f.Has(4*Page) || f.Has(5*Page) {
		t.Error("it does not know what it has sent")
	}
	if n := size(f.End); n != section+1 {
		t.Errorf("%d bytes for the end", n)
	}
	if n := size(func() error { return f.Put(8*Page, data) }); n != 0 {
		t.Errorf("%d bytes after the end", n)
	}
	for _, offset := range []int64{1, -Page, 14 * Page} {
		if f.Put(offset, data) == nil {
			t.Errorf("memory at %d was taken", offset)
		}
	}
}

// NextRequest returns QEMU's page requests and rejects invalid messages.
func TestWishes(t *testing.T) {
	ram := []byte("\x03ram")
	for name, test := range map[string]struct {
		says []byte
		want []int64
		last error
	}{
		"pages":       {bytes.Join([][]byte{message(saysPong, make([]byte, 4)), message(saysWantIn, page(Page), ram), message(saysWant, page(3*Page)), message(saysEnd, make([]byte, 4))}, nil), []int64{Page, 3 * Page}, io.EOF},
		"failed":      {message(saysEnd, []byte{0, 0, 0, 1}), nil, errTalk},
		"gone":        {message(saysWant, page(0))[:7], nil, io.ErrUnexpectedEOF},
		"other block": {message(saysWantIn, page(0), []byte("\x02pc")), nil, errTalk},
		"outside":     {message(saysWant, page(16*Page)), nil, errTalk},
		"no page":     {message(saysWant, page(5)), nil, errTalk},
		"short":       {message(saysWant, []byte{1}), nil, errTalk},
		"unknown":     {message(99), nil, errTalk},
	} {
		q := &qemu{}
		q.says.Reset(test.says)
		f := newFeed(q, "ram", 16*Page)
		for _, want := range test.want {
			if got, err := f.Next(); got != want || err != nil {
				t.Errorf("%s: %d, %v instead of %d", name, got, err, want)
			}
		}
		if _, err := f.Next(); !errors.Is(err, test.last) {
			t.Errorf("%s: %v instead of %v", name, err, test.last)
		}
	}
}

// buildPreamble rejects invalid device states, and appendBlock pads a short block with zeroes.
func TestOpening(t *testing.T) {
	for _, bad := range [][]byte{nil, []byte("QEVM"), append([]byte("QEVM\x00\x00\x00\x03"), 1)} {
		if _, err := opening(bad, "ram", nil); !errors.Is(err, errState) {
			t.Errorf("%q: %v", bad, err)
		}
	}
	short := Block{Name: "rom", Size: 3 * Page, Content: bytes.Repeat([]byte{9}, Page+1)}
	if n := len(wholeBlock(nil, short)); n != 2*(8+Page)+8+1+4 {
		t.Errorf("%d bytes for a block of which the last page is empty", n)
	}
}
