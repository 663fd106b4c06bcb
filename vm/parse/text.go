package parse

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/htmlindex"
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

// codePageNames maps the names that VMware on Windows uses to those of the WHATWG encoding standard.
var codePageNames = map[string]string{
	"": "windows-1252", "windows-932": "shift_jis", "windows-936": "gbk", "windows-950": "big5", "windows-65001": "utf-8",
	"cp932": "shift_jis", "cp936": "gbk", "cp949": "euc-kr", "cp950": "big5",
}

// CodePageToUTF8 converts text in the given code page to UTF-8. An empty codePage means Windows-1252.
// Text that is already UTF-8 is returned unchanged, because editors convert a file without updating
// its declaration.
func CodePageToUTF8(codePage string, data []byte) ([]byte, error) {
	if !bytes.ContainsFunc(data, func(r rune) bool { return r >= utf8.RuneSelf }) {
		return data, nil
	}
	label := strings.TrimSuffix(strings.ToLower(strings.TrimSpace(codePage)), "-2000")
	label = strings.Replace(label, "windows_", "windows-", 1)
	if known, ok := codePageNames[label]; ok {
		label = known
	}
	page, err := htmlindex.Get(label)
	if utf8.Valid(data) {
		// A character of an East Asian code page can look like a two-byte UTF-8 sequence. In real
		// UTF-8 those scripts take three bytes.
		_, singleByte := page.(*charmap.Charmap)
		if err != nil || singleByte || strings.HasPrefix(label, "utf") || bytes.ContainsFunc(data, func(r rune) bool { return r >= 0x800 }) {
			return data, nil
		}
	}
	if err != nil || strings.HasPrefix(label, "utf-16") {
		return nil, fmt.Errorf("the code page %.40q is not known: save the file as UTF-8", codePage)
	}
	return page.NewDecoder().Bytes(data)
}

var vmwareEncoding = regexp.MustCompile(`(?im)^[ \t]*\.?encoding[ \t]*=[ \t]*"?([^"\s]*)`)

// DeclaredVMwareCodePage returns the code page that a .vmx file or VMDK descriptor declares, or "".
func DeclaredVMwareCodePage(data []byte) string {
	if m := vmwareEncoding.FindSubmatch(data); m != nil {
		return string(m[1])
	}
	return ""
}
