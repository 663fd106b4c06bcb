package replica

import (
	"sync"

	"github.com/klauspost/compress/zstd"
)

// stateEncoder compresses device state, which is sent with every checkpoint. The state is mostly
// zeros and shrinks to about 1/50.

var packer = sync.OnceValues(func() (*zstd.Encoder, error) {
	return zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(blobPart), zstd.WithLowerEncoderMem(true))
})

var unpacker = sync.OnceValues(func() (*zstd.Decoder, error) {
	return zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlob))
})

// compressState compresses device state. It returns the input unchanged if compression fails or
// does not make it smaller.
func pack(blob []byte) (small []byte, packed bool) {
	p, err := packer()
	if err != nil {
		return blob, false
	}
	if small = p.EncodeAll(blob, nil); len(small) < len(blob) {
		return small, true
	}
	return blob, false
}

// decompressState is the inverse of compressState.
func unpack(small []byte) ([]byte, error) {
	p, err := unpacker()
	if err != nil {
		return nil, err
	}
	return p.DecodeAll(small, nil)
}
