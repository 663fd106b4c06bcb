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
// killed agent then leaves no partial section in the migration stream, so the restarted agent can
// continue the stream.
const maxPagesPerWrite = 7

// Source is the sending side of a post-copy migration to one QEMU. SendPages is safe for concurrent
// use, but only one goroutine may call NextRequest.
type Source struct {
	conn     io.ReadWriteCloser
	in       *bufio.Reader
	ramBlock string // QEMU's name for the RAM block
	size     int64

	mu         sync.Mutex
	sent       []uint64 // bitmap of the pages sent
	blockNamed bool     // a page was sent, so the block name can be omitted
	finished   bool     // Finish was called
	out        []byte
	writeErr   error
}

func newSource(conn io.ReadWriteCloser, ramBlock string, size int64) *Source {
	return &Source{conn: conn, in: bufio.NewReaderSize(conn, 64<<10), ramBlock: ramBlock, size: size, sent: make([]uint64, (size/PageSize+63)/64)}
}

// Start sends the device state and the RAM blocks other than the guest's RAM to a QEMU that waits
// for an incoming migration. QEMU then requests pages of the guest's RAM on demand.
func Start(conn io.ReadWriteCloser, deviceState []byte, ramBlock string, ramSize int64, otherBlocks []RAMBlock) (*Source, error) {
	preamble, err := buildPreamble(deviceState, ramBlock, otherBlocks)
	if err != nil {
		return nil, err
	}
	if _, err := conn.Write(preamble); err != nil {
		return nil, fmt.Errorf("send the device state to QEMU: %w", err)
	}
	return newSource(conn, ramBlock, ramSize), nil
}

// errProtocol means that QEMU sent an unexpected message. The Source is unusable afterwards.
var errProtocol = errors.New("unexpected post-copy message from QEMU")

// resumeStream continues a stream that another process started. It pings QEMU, whose reply proves
// that all earlier pages have been placed, and then calls isPresent for each page.
func resumeStream(conn io.ReadWriteCloser, ramBlock string, ramSize int64, isPresent func(page int64) (bool, error)) (*Source, error) {
	s := newSource(conn, ramBlock, ramSize)
	const pingValue = 0x766d6374
	if _, err := conn.Write(appendCommand(nil, commandPing, binary.BigEndian.AppendUint32(nil, pingValue))); err != nil {
		return nil, fmt.Errorf("ping QEMU: %w", err)
	}
	for {
		// Discard the page requests that precede the reply to the ping. The background transfer
		// sends those pages anyway.
		kind, data, err := s.readMessage()
		if err != nil {
			return nil, fmt.Errorf("wait for QEMU's reply to the ping: %w", err)
		}
		if kind == returnPong && len(data) == 4 && binary.BigEndian.Uint32(data) == pingValue {
			break
		}
	}
	for page := range ramSize / PageSize {
		present, err := isPresent(page)
		if err != nil {
			return nil, err
		}
		if present {
			s.sent[page/64] |= 1 << (page % 64)
		}
	}
	return s, nil
}

// readMessage reads one message from QEMU's return path.
func (s *Source) readMessage() (kind uint16, data []byte, err error) {
	var head [4]byte
	if _, err := io.ReadFull(s.in, head[:]); err != nil {
		return 0, nil, err
	}
	kind = binary.BigEndian.Uint16(head[:])
	if kind < returnShut || kind > returnRequestPages {
		return 0, nil, fmt.Errorf("message of kind %d: %w", kind, errProtocol)
	}
	data = make([]byte, binary.BigEndian.Uint16(head[2:]))
	_, err = io.ReadFull(s.in, data)
	return kind, data, err
}

// NextRequest waits for QEMU to request a page and returns the page's offset. It returns io.EOF
// once QEMU has completed the migration after Finish.
func (s *Source) NextRequest() (offset int64, err error) {
	for {
		kind, data, err := s.readMessage()
		if errors.Is(err, io.EOF) {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return 0, fmt.Errorf("read QEMU's page requests: %w", err)
		}
		switch {
		case kind == returnShut && len(data) == 4 && binary.BigEndian.Uint32(data) == 0:
			return 0, io.EOF
		case kind == returnShut:
			return 0, fmt.Errorf("QEMU failed to load the guest's memory: %w", errProtocol)
		case kind != returnPong:
			return s.parsePageRequest(kind, data)
		}
	}
}

func (s *Source) parsePageRequest(kind uint16, data []byte) (int64, error) {
	if len(data) < 12 || kind == returnRequestPagesID && (len(data) < 13 || string(data[13:]) != s.ramBlock) {
		return 0, fmt.Errorf("page request %q is not for guest RAM: %w", data, errProtocol)
	}
	offset := int64(binary.BigEndian.Uint64(data))
	if offset < 0 || offset%PageSize != 0 || offset >= s.size {
		return 0, fmt.Errorf("page request for invalid offset %d: %w", offset, errProtocol)
	}
	return offset, nil
}

// HasSent reports whether the page at offset has been sent.
func (s *Source) HasSent(offset int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isSent(offset / PageSize)
}

func (s *Source) isSent(page int64) bool { return s.sent[page/64]&(1<<(page%64)) != 0 }

// SendPages sends whole pages, starting at offset. It skips pages that QEMU already has.
func (s *Source) SendPages(offset int64, data []byte) error {
	if offset%PageSize != 0 || len(data)%PageSize != 0 || offset < 0 || offset+int64(len(data)) > s.size {
		return fmt.Errorf("send %d bytes at offset %d to QEMU: the range is unaligned or outside guest RAM", len(data), offset)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(data) > 0 && s.writeErr == nil && !s.finished {
		n := min(maxPagesPerWrite*PageSize, len(data))
		s.sendBatch(offset, data[:n])
		offset, data = offset+int64(n), data[n:]
	}
	return s.writeErr
}

func (s *Source) sendBatch(offset int64, data []byte) {
	s.out = appendSectionHeader(s.out[:0], markPart)
	before := len(s.out)
	for at := 0; at < len(data); at += PageSize {
		page := offset/PageSize + int64(at/PageSize)
		if s.isSent(page) {
			continue
		}
		block := s.ramBlock
		if s.blockNamed {
			block = ""
		}
		s.out = appendPage(s.out, block, page*PageSize, data[at:at+PageSize])
		s.sent[page/64] |= 1 << (page % 64)
		s.blockNamed = true
	}
	if len(s.out) > before {
		s.out = appendSectionFooter(s.out)
		s.write()
	}
}

func (s *Source) write() {
	if _, err := s.conn.Write(s.out); err != nil {
		s.writeErr = fmt.Errorf("send memory to QEMU: %w", err)
	}
}

// Finish ends the stream, and all unsent pages become zero pages. NextRequest returns io.EOF when
// QEMU has completed the migration.
func (s *Source) Finish() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writeErr == nil && !s.finished {
		s.finished = true
		s.out = append(appendSectionFooter(appendSectionHeader(s.out[:0], markLast)), markEnd)
		s.write()
	}
	return s.writeErr
}

// Close closes the connection.
func (s *Source) Close() error { return s.conn.Close() }
