package replica

import (
	"bytes"
	"crypto/sha256"

	"github.com/klauspost/compress/s2"
	"github.com/zeebo/xxh3"
)

// compressState compresses the device state, which is mostly zeros, and describes it in end. The result is valid until the next call.
func (s *Sender) compressState(state []byte, end *endMessage) []byte {
	//lint:ignore SA1019 The protocol between hosts specifies S2.
	s.compressedState = s2.Encode(s.compressedState[:cap(s.compressedState)], state)
	end.BlobSum, end.CompressedS2 = fastSum(state), true
	return s.compressedState
}

// decompressState is the inverse of compressState.
func decompressState(data []byte, end *endMessage) ([]byte, error) {
	if !end.CompressedS2 {
		return data, nil
	}

	size, err := s2.DecodedLen(data)
	if err != nil || size > maxBlob { // Decode would allocate any announced size
		return nil, s2.ErrCorrupt
	}
	return s2.Decode(nil, data)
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
