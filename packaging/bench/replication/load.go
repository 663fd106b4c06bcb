package replication

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"time"

	"vmctl/node/replication/ledger"
)

// load is a write pattern.
type load struct {
	name    string
	size    int // bytes per write
	depth   int // queue depth
	pattern pattern
}

// pattern determines the offsets of a load's writes.
type pattern int

const (
	patternSequential   pattern = iota // through the disk's data, repeatedly
	patternRandom                      // anywhere in the disk's data
	patternOnePass                     // through the disk's data, once
	patternOnePerExtent                // once into each extent of the hole after the data
)

// offset returns the offset of the load's nth write, or false if the load has no more writes.
func (l load) offset(n int64) (int64, bool) {
	size := int64(l.size)
	switch writes := dataSize() / size; l.pattern {
	case patternRandom:
		return rand.Int64N(writes) * size, true
	case patternOnePass:
		return n * size, n < writes
	case patternOnePerExtent: // a write to the start of an extent would be taken for a sequential one
		return dataSize() + n*ledger.ExtentSize + ledger.ExtentSize/2, n < coldExtents
	default:
		return n % writes * size, true
	}
}

// The write patterns that are measured.
var (
	random1          = load{"4 KiB random, depth 1", 4 << 10, 1, patternRandom}
	random16         = load{"4 KiB random, depth 16", 4 << 10, 16, patternRandom}
	sequential       = load{"1 MiB sequential, depth 1", 1 << 20, 1, patternSequential}
	sequentialDepth4 = load{"1 MiB sequential, depth 4", 1 << 20, 4, patternSequential}
)

// writer is a minimal NBD client for writing. The product's NBD client can only read.
type writer struct {
	conn net.Conn
}

// dialWriter connects to an export using the simple NBD_OPT_EXPORT_NAME handshake.
func dialWriter(socket, export string) (_ *writer, err error) {
	w := &writer{}
	if w.conn, err = net.Dial("unix", socket); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, w.conn.Close())
		}
	}()
	if _, err := io.ReadFull(w.conn, make([]byte, 18)); err != nil {
		return nil, err
	}
	hello := append([]byte{0, 0, 0, 3}, "IHAVEOPT"...) // fixed newstyle, no zeroes
	hello = binary.BigEndian.AppendUint32(hello, 1)    // NBD_OPT_EXPORT_NAME
	hello = binary.BigEndian.AppendUint32(hello, uint32(len(export)))
	if _, err := w.conn.Write(append(hello, export...)); err != nil {
		return nil, err
	}
	var exportInfo [10]byte
	if _, err := io.ReadFull(w.conn, exportInfo[:]); err != nil {
		return nil, fmt.Errorf("open NBD export %s: %w", export, err)
	}
	return w, nil
}

func (w *writer) close() error { return w.conn.Close() }

// write keeps l.depth write requests in flight and returns their latency statistics. A load
// that writes each range once runs to its end, and any other load for the given duration.
func (w *writer) write(ctx context.Context, l load, duration time.Duration) (result, error) {
	stop := context.AfterFunc(ctx, func() { w.conn.Close() })
	defer stop()
	raw := make([]byte, 28+l.size)
	for i := 28; i < 28+l.size; i += 8 {
		raw = binary.LittleEndian.AppendUint64(raw[:i], rand.Uint64())
	}
	begun := make([]time.Time, l.depth)
	var took []time.Duration
	began, sent, inFlight := time.Now(), int64(0), 0
	send := func(slot int) error {
		next, more := l.offset(sent)
		if endless := l.pattern == patternSequential || l.pattern == patternRandom; !more || endless && time.Since(began) >= duration {
			return nil
		}
		sent++
		inFlight++
		binary.BigEndian.PutUint32(raw, 0x25609513)
		binary.BigEndian.PutUint16(raw[6:], 1) // NBD_CMD_WRITE
		binary.BigEndian.PutUint64(raw[8:], uint64(slot))
		binary.BigEndian.PutUint64(raw[16:], uint64(next))
		binary.BigEndian.PutUint32(raw[24:], uint32(l.size))
		binary.LittleEndian.PutUint64(raw[28:], rand.Uint64())
		begun[slot] = time.Now()
		_, err := w.conn.Write(raw)
		return err
	}
	for slot := range l.depth {
		if err := send(slot); err != nil {
			return result{}, err
		}
	}
	var reply [16]byte
	for ; inFlight > 0; inFlight-- {
		if _, err := io.ReadFull(w.conn, reply[:]); err != nil {
			return result{}, err
		}
		if errno := binary.BigEndian.Uint32(reply[4:]); errno != 0 {
			return result{}, fmt.Errorf("a write failed with error %d", errno)
		}
		slot := int(binary.BigEndian.Uint64(reply[8:]))
		took = append(took, time.Since(begun[slot]))
		if err := send(slot); err != nil {
			return result{}, err
		}
	}
	return resultOf(took, time.Since(began)), nil
}

// coldExtents is the number of extents in the hole at the end of the disk, which coldRandom writes
// to. Together with the disk's data they fit into the default hot set, so no extent cools.
const coldExtents = 768

// The write patterns that start on extents which the activity log has not marked hot.
var (
	coldSequential = load{name: "1 MiB sequential, cold extents", size: 1 << 20, depth: 1, pattern: patternOnePass}
	coldRandom     = load{name: "4 KiB, each to a cold extent", size: 4 << 10, depth: 1, pattern: patternOnePerExtent}
)
