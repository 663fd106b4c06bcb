package store

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/vmihailenco/msgpack/v5"
)

// A record consists of a format byte, a big-endian CRC-32C over bucket, key and body, and the body.
// The body is the revision, epoch and value in msgpack. Structs are encoded as maps, so a reader
// skips unknown fields and leaves missing fields zero.
const (
	recordFormat = 1
	recordHeader = 5
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// stamp is the metadata that the store adds to each record.
type stamp struct {
	revision uint64
	epoch    uint64
}

func encodeRecord(bucket, key []byte, s stamp, value any) ([]byte, error) {
	var buf bytes.Buffer
	buf.Write(make([]byte, recordHeader))
	enc := msgpack.GetEncoder()
	defer msgpack.PutEncoder(enc)
	enc.Reset(&buf)
	enc.UseCompactInts(true)
	enc.SetSortMapKeys(true)
	// Writes to a bytes.Buffer cannot fail, so only encoding the value can.
	_ = enc.EncodeUint(s.revision)
	_ = enc.EncodeUint(s.epoch)
	if err := enc.Encode(value); err != nil {
		return nil, fmt.Errorf("encode %s %q: %w", describeBucket(bucket), key, err)
	}
	raw := buf.Bytes()
	raw[0] = recordFormat
	binary.BigEndian.PutUint32(raw[1:], checksum(bucket, key, raw[recordHeader:]))
	return raw, nil
}

// decodeRecord verifies raw and decodes it into value, which is a pointer, or nil to read only the
// stamp. The decoded value does not alias raw, which is valid only during its transaction.
func decodeRecord(bucket, key, raw []byte, value any) (stamp, error) {
	var s stamp
	if len(raw) < recordHeader {
		return s, fmt.Errorf("%w: record %s %q is %d bytes", ErrCorrupt, describeBucket(bucket), key, len(raw))
	}
	if raw[0] != recordFormat {
		return s, fmt.Errorf("%w: record %s %q has unknown format %d", ErrCorrupt, describeBucket(bucket), key, raw[0])
	}
	body := raw[recordHeader:]
	if checksum(bucket, key, body) != binary.BigEndian.Uint32(raw[1:]) {
		return s, fmt.Errorf("%w: record %s %q has a wrong checksum", ErrCorrupt, describeBucket(bucket), key)
	}
	s, err := decodeBody(body, value)
	if err != nil {
		return stamp{}, fmt.Errorf("%w: record %s %q does not decode: %w", ErrCorrupt, describeBucket(bucket), key, err)
	}
	return s, nil
}

// decodeBody decodes a record's body and converts panics to errors. msgpack panics on some type
// mismatches, such as nil for a time.Time, which a version with a different field type may have
// written.
func decodeBody(body []byte, value any) (s stamp, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("a value does not fit its type: %v", p)
		}
	}()
	dec := msgpack.NewDecoder(bytes.NewReader(body))
	if s.revision, err = dec.DecodeUint64(); err == nil {
		s.epoch, err = dec.DecodeUint64()
	}
	if err == nil && value != nil {
		err = dec.Decode(value)
	}
	return s, err
}

func checksum(bucket, key, body []byte) uint32 {
	var length [8]byte // checksum the lengths too, so that bytes cannot shift between bucket and key
	binary.BigEndian.PutUint32(length[:4], uint32(len(bucket)))
	binary.BigEndian.PutUint32(length[4:], uint32(len(key)))
	sum := crc32.Checksum(length[:], castagnoli)
	for _, part := range [][]byte{bucket, key, body} {
		sum = crc32.Update(sum, castagnoli, part)
	}
	return sum
}

// Bucket name prefixes distinguish tables from logs.
const (
	tablePrefix = "table/"
	logPrefix   = "log/"
)

// describeBucket returns a bucket's name for messages, such as "table guests".
func describeBucket(bucket []byte) string {
	return string(bytes.Replace(bucket, []byte("/"), []byte(" "), 1))
}
