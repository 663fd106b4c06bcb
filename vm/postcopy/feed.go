package postcopy

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
)

// maxPagesPerWrite keeps each write small enough for a unix socket to accept it atomically. A
// killed process then leaves no partial section behind, and its successor can resume the stream.
const together = 7

// Source is the sending side of a post-copy migration to one QEMU. SendPages is safe for concurrent
// use, but only one goroutine may call NextRequest.
type Feed struct {
	conn io.ReadWriteCloser
	in   *bufio.Reader
	ram  string // QEMU's name for the RAM block
	size int64

	mu     sync.Mutex
	have   []uint64 // bitmap of the pages sent
	begun  bool     // a page was sent, so the block name can be omitted
	ended  bool     // Finish was called
	out    []byte
	broken error
}

func newFeed(conn io.ReadWriteCloser, ram string, size int64) *Feed {
	return &Feed{conn: conn, in: bufio.NewReaderSize(conn, 64<<10), ram: ram, size: size, have: make([]uint64, (size/Page+63)/64)}
}

// Start sends the device state and the other RAM blocks to a QEMU that waits for an incoming
// migration. QEMU then requests pages of the guest's RAM on demand.
func Begin(conn io.ReadWriteCloser, state []byte, ram string, size int64, others []Block) (*Feed, error) {
	first, err := opening(state, ram, others)
	if err != nil {
		return nil, err
	}
	if _, err := conn.Write(first); err != nil {
		return nil, fmt.Errorf("send the devices' state to QEMU: %w", err)
	}
	return newFeed(conn, ram, size), nil
}

// errProtocol means that QEMU sent an unexpected message. The Source is unusable afterwards.
var errTalk = errors.New("QEMU says something else than expected")

// Resume continues a stream that another process started. It pings QEMU, whose reply proves that
// all earlier pages have been placed, and then calls isPresent for each page.
func GoOn(conn io.ReadWriteCloser, ram string, size int64, has func(page int64) (bool, error)) (*Feed, error) {
	f := newFeed(conn, ram, size)
	const mark = 0x766d6374
	if _, err := conn.Write(command(nil, commandPing, binary.BigEndian.AppendUint32(nil, mark))); err != nil {
		return nil, fmt.Errorf("ask QEMU for a sign: %w", err)
	}
	for {
		// Earlier page requests are discarded. Those pages arrive with the background transfer.
		kind, data, err := f.read()
		if err != nil {
			return nil, fmt.Errorf("wait for a sign of QEMU: %w", err)
		}
		if kind == saysPong && len(data) == 4 && binary.BigEndian.Uint32(data) == mark {
			break
		}
	}
	for page := range size / Page {
		there, err := has(page)
		if err != nil {
			return nil, err
		}
		if there {
			f.have[page/64] |= 1 << (page % 64)
		}
	}
	return f, nil
}

// readMessage reads one message from QEMU's return path.
func (f *Feed) read() (kind uint16, data []byte, err error) {
	var head [4]byte
	if _, err := io.ReadFull(f.in, head[:]); err != nil {
		return 0, nil, err
	}
	kind = binary.BigEndian.Uint16(head[:])
	if kind < saysEnd || kind > saysWant {
		return 0, nil, fmt.Errorf("message of kind %d: %w", kind, errTalk)
	}
	data = make([]byte, binary.BigEndian.Uint16(head[2:]))
	_, err = io.ReadFull(f.in, data)
	return kind, data, err
}

// NextRequest waits for QEMU to request a page and returns the page's offset. It returns io.EOF
// once QEMU has completed the migration after Finish.
func (f *Feed) Next() (offset int64, err error) {
	for {
		kind, data, err := f.read()
		if errors.Is(err, io.EOF) {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return 0, fmt.Errorf("listen to QEMU: %w", err)
		}
		switch {
		case kind == saysEnd && len(data) == 4 && binary.BigEndian.Uint32(data) == 0:
			return 0, io.EOF
		case kind == saysEnd:
			return 0, fmt.Errorf("QEMU did not take the memory: %w", errTalk)
		case kind != saysPong:
			return f.wanted(kind, data)
		}
	}
}

func (f *Feed) wanted(kind uint16, data []byte) (int64, error) {
	if len(data) < 12 || kind == saysWantIn && (len(data) < 13 || string(data[13:]) != f.ram) {
		return 0, fmt.Errorf("it wants memory that is no RAM, %q: %w", data, errTalk)
	}
	offset := int64(binary.BigEndian.Uint64(data))
	if offset < 0 || offset%Page != 0 || offset >= f.size {
		return 0, fmt.Errorf("it wants the page at %d: %w", offset, errTalk)
	}
	return offset, nil
}

// HasSent reports whether the page at offset has been sent.
func (f *Feed) Has(offset int64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.has(offset / Page)
}

func (f *Feed) has(page int64) bool { return f.have[page/64]&(1<<(page%64)) != 0 }

// SendPages sends whole pages, starting at offset. It skips pages that QEMU already has.
func (f *Feed) Put(offset int64, data []byte) error {
	if offset%Page != 0 || len(data)%Page != 0 || offset < 0 || offset+int64(len(data)) > f.size {
		return fmt.Errorf("send %d bytes at %d of the guest's memory to QEMU: they are not in it", len(data), offset)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for len(data) > 0 && f.broken == nil && !f.ended {
		n := min(together*Page, len(data))
		f.put(offset, data[:n])
		offset, data = offset+int64(n), data[n:]
	}
	return f.broken
}

func (f *Feed) put(offset int64, data []byte) {
	f.out = openMemory(f.out[:0], markPart)
	before := len(f.out)
	for at := 0; at < len(data); at += Page {
		page := offset/Page + int64(at/Page)
		if f.has(page) {
			continue
		}
		block := f.ram
		if f.begun {
			block = ""
		}
		f.out = onePage(f.out, block, page*Page, data[at:at+Page])
		f.have[page/64] |= 1 << (page % 64)
		f.begun = true
	}
	if len(f.out) > before {
		f.out = closeMemory(f.out)
		f.write()
	}
}

func (f *Feed) write() {
	if _, err := f.conn.Write(f.out); err != nil {
		f.broken = fmt.Errorf("send memory to QEMU: %w", err)
	}
}

// Finish ends the stream, and all unsent pages become zero pages. NextRequest returns io.EOF when
// QEMU has completed the migration.
func (f *Feed) End() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.broken == nil && !f.ended {
		f.ended = true
		f.out = append(closeMemory(openMemory(f.out[:0], markLast)), markEnd)
		f.write()
	}
	return f.broken
}

// Close closes the connection.
func (f *Feed) Close() error { return f.conn.Close() }
