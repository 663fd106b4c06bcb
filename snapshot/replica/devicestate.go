package replica

import (
	"sync"

	"github.com/klauspost/compress/zstd"
)

// stateEncoder compresses device state, which is sent with every checkpoint. The state is mostly
// zeros and shrinks to about 1/50.

var stateEncoder = sync.OnceValues(func() (*zstd.Encoder, error) {
	return zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(blobPartSize), zstd.WithLowerEncoderMem(true))
})

var stateDecoder = sync.OnceValues(func() (*zstd.Decoder, error) {
	return zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlob))
})

// compressState compresses device state. It returns the input unchanged if compression fails or
// does not make it smaller.
func compressState(blob []byte) (data []byte, compressed bool) {
	p, err := stateEncoder()
	if err != nil {
		return blob, false
	}
	if data = p.EncodeAll(blob, nil); len(data) < len(blob) {
		return data, true
	}
	return blob, false
}

// decompressState is the inverse of compressState.
func decompressState(data []byte) ([]byte, error) {
	p, err := stateDecoder()
	if err != nil {
		return nil, err
	}
	return p.DecodeAll(data, nil)
}
