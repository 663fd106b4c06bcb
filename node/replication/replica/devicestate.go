package replica

import (
	"bytes"
	"crypto/sha256"
	"sync"

	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/xxh3"
)

// The device state is sent with every checkpoint. It is mostly zeros and shrinks to about 1/50. A peer that
// has set ReceiverHandshake.AcceptsChangedLines gets it with S2 and XXH3, and an older peer with zstd and SHA-256.

var stateEncoder = sync.OnceValues(func() (*zstd.Encoder, error) {
	return zstd.NewWriter(
		nil,
		zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(blobPartSize),
		zstd.WithLowerEncoderMem(true),
	)
})

var stateDecoder = sync.OnceValues(func() (*zstd.Decoder, error) {
	return zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlob))
})

// compressState returns the device state as this peer accepts it, and describes it in end. The result is valid
// until the next call.
func (s *Sender) compressState(state []byte, end *endMessage) []byte {
	if s.peerAcceptsLines {
		s.compressedState = s2.Encode(s.compressedState[:cap(s.compressedState)], state)
		end.BlobSum, end.CompressedS2 = fastSum(state), true
		return s.compressedState
	}
	end.BlobSum = sha256Sum(state)
	if encoder, err := stateEncoder(); err == nil && s.peerAcceptsCompressedState {
		if packed := encoder.EncodeAll(state, nil); len(packed) < len(state) {
			end.CompressedZstd = true
			return packed
		}
	}
	return state
}

// decompressState is the inverse of compressState.
func decompressState(data []byte, end *endMessage) ([]byte, error) {
	switch {
	case end.CompressedS2:
		if size, err := s2.DecodedLen(data); err != nil || size > maxBlob { // Decode would allocate any announced size
			return nil, s2.ErrCorrupt
		}
		return s2.Decode(nil, data)
	case end.CompressedZstd:
		decoder, err := stateDecoder()
		if err != nil {
			return nil, err
		}
		return decoder.DecodeAll(data, nil)
	}
	return data, nil
}

const fastSumSize = 16

func fastSum(data []byte) []byte {
	sum := xxh3.Hash128(data).Bytes()
	return sum[:]
}

func sha256Sum(data []byte) []byte {
	sum := sha256.Sum256(data)
	return sum[:]
}

// hasSum reports whether sum is the fastSum or the sha256Sum of data.
func hasSum(data, sum []byte) bool {
	if len(sum) == fastSumSize {
		return bytes.Equal(fastSum(data), sum)
	}
	return bytes.Equal(sha256Sum(data), sum)
}
