package parse

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"slices"
	"unicode/utf16"
)

// MaxFileSize limits the size of a user-written file, because the path may name an endless device.
const MaxFileSize = 1 << 20

// ReadTextFile reads a user-written file of at most MaxFileSize bytes and normalizes it with
// NormalizeText.
func ReadTextFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return ReadText(file, path)
}

// ReadText is like ReadTextFile for an open reader. displayName is used in error messages.
func ReadText(in io.Reader, displayName string) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(in, MaxFileSize+1))
	if err != nil {
		return nil, err
	}
	if len(data) > MaxFileSize {
		return nil, fmt.Errorf("%s is larger than 1 MiB", displayName)
	}
	return NormalizeText(data), nil
}

// NormalizeText converts text to UTF-8 with LF line endings and no byte order mark, because Windows
// editors may save UTF-16, a BOM or CRLF. Data that is not valid UTF-16 is not transcoded.
func NormalizeText(data []byte) []byte {
	if order := utf16ByteOrder(data); order != nil {
		units := make([]uint16, len(data)/2)
		for i := range units {
			units[i] = order.Uint16(data[2*i:])
		}
		// Decoding silently replaces invalid sequences, so check the round trip.
		if runes := utf16.Decode(units); len(data)%2 == 0 && slices.Equal(utf16.Encode(runes), units) {
			data = []byte(string(runes))
		}
	}
	return bytes.ReplaceAll(bytes.TrimPrefix(data, []byte("\ufeff")), []byte("\r\n"), []byte("\n"))
}

// utf16ByteOrder returns the byte order of UTF-16 text, or nil for other data. Without a BOM it
// goes by the zero bytes in the first two characters, which other text never has.
func utf16ByteOrder(data []byte) binary.ByteOrder {
	if len(data) < 2 {
		return nil
	}
	zeros := make([]bool, 4)
	for i := range min(len(data), 4) {
		zeros[i] = data[i] == 0
	}
	switch {
	case data[0] == 0xff && data[1] == 0xfe, slices.Equal(zeros, []bool{false, true, false, true}):
		return binary.LittleEndian
	case data[0] == 0xfe && data[1] == 0xff, slices.Equal(zeros, []bool{true, false, true, false}):
		return binary.BigEndian
	}
	return nil
}
