package parse

import (
	"bytes"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/htmlindex"
)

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
