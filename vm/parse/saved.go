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

// MostFile bounds what is read as a file that people write: a device has no end.
const MostFile = 1 << 20

// ReadFile reads a file that people have written: see UTF8.
func ReadFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return ReadAll(file, path)
}

// ReadAll is ReadFile of what is open; name is for people.
func ReadAll(in io.Reader, name string) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(in, MostFile+1))
	if err != nil {
		return nil, err
	}
	if len(data) > MostFile {
		return nil, fmt.Errorf("%s is larger than 1 MiB", name)
	}
	return UTF8(data), nil
}

// UTF8 gives text as this program reads it, however an editor has saved it: those of Windows
// write UTF-16, or a mark before the text, and two characters at the end of a line. What is
// no such text stays as it is.
func UTF8(data []byte) []byte {
	if order := wide(data); order != nil {
		units := make([]uint16, len(data)/2)
		for i := range units {
			units[i] = order.Uint16(data[2*i:])
		}
		// What is broken would be replaced in silence.
		if runes := utf16.Decode(units); len(data)%2 == 0 && slices.Equal(utf16.Encode(runes), units) {
			data = []byte(string(runes))
		}
	}
	return bytes.ReplaceAll(bytes.TrimPrefix(data, []byte("\ufeff")), []byte("\r\n"), []byte("\n"))
}

// wide is the order of the bytes of UTF-16; nil: it is none. Without a mark the zeros of
// its first two characters tell: in other text there are none.
func wide(data []byte) binary.ByteOrder {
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
