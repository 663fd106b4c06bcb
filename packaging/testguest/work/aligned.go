package work

import (
	"math/rand/v2"
	"unsafe"
)

// PageAlignedBuffer returns a zeroed, page-aligned buffer, as direct I/O requires.
func PageAlignedBuffer(size int) []byte {
	b := make([]byte, size+PageSize)
	skip := -uintptr(unsafe.Pointer(unsafe.SliceData(b))) % PageSize
	return b[skip:][:size:size]
}

// HalfCompressibleBuffer returns a buffer that compresses to half its size: each page is half
// random data and half zeroes.
func HalfCompressibleBuffer(size int) []byte {
	b, random := PageAlignedBuffer(size), rand.NewChaCha8([32]byte{})
	for at := 0; at+PageSize <= size; at += PageSize {
		_, _ = random.Read(b[at:][:PageSize/2])
	}
	return b
}
