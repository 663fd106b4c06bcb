package parse

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"syscall"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/htmlindex"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxFileSize limits the size of a user-written file, because the path may name an endless device.
const MaxFileSize = 1 << 20

// ErrEmptyFile means that a file has only blanks. It is no value, because a failed script or a full disk leaves such a file.
var ErrEmptyFile = errors.New("is empty")

// ReadTextFile reads a user-written file of at most MaxFileSize bytes and normalizes it with
// NormalizeText. Like every reader in this file, it fails with ErrEmptyFile.
func ReadTextFile(path string) ([]byte, error) { return readFile(path, NormalizeText) }

// ReadKeyFile is like ReadTextFile for an encryption key, which may also consist of random bytes. It drops the final line ends.
func ReadKeyFile(path string) ([]byte, error) { return readFile(path, decodeKey) }

// ReadSecretFile is like ReadKeyFile for a secret that the agent reads unattended, from a regular file that only its owner can access.
func ReadSecretFile(path string) ([]byte, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0) // a FIFO would block the open
	if err != nil {
		return nil, err
	}
	defer file.Close()

	info, err := file.Stat()
	switch {
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%s is not a regular file", path)
	case info.Mode().Perm()&0o077 != 0:
		return nil, fmt.Errorf("other users may read %s; run: chmod 600 %s", path, path)
	}
	return read(file, path, decodeKey)
}

// ReadText is like ReadTextFile for an open reader. displayName is used in error messages.
func ReadText(in io.Reader, displayName string) ([]byte, error) {
	return read(in, displayName, NormalizeText)
}

func readFile(path string, convert func([]byte) ([]byte, error)) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return read(file, path, convert)
}

func read(in io.Reader, displayName string, convert func([]byte) ([]byte, error)) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(in, MaxFileSize+1))
	if err != nil {
		return nil, err
	}
	if len(data) > MaxFileSize {
		return nil, fmt.Errorf("%s is larger than 1 MiB", displayName)
	}

	text, err := convert(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", displayName, err)
	}
	if Trim(string(text)) == "" {
		return nil, fmt.Errorf("%s %w", displayName, ErrEmptyFile)
	}
	return text, nil
}

// NormalizeText converts text with a byte order mark to UTF-8 without one, and CRLF to LF, because
// Windows saves files so. Other bytes stay as they are: the format decides where they must be UTF-8.
func NormalizeText(data []byte) ([]byte, error) {
	text, err := decodeMarked(data)
	if err != nil {
		return nil, err
	}
	return text, checkNoNUL(text)
}

func decodeMarked(data []byte) ([]byte, error) { return decode(data, encoding.Nop, "UTF-16") }

// decodeKey accepts random bytes that happen to begin like UTF-16. To correct or convert them would destroy the key.
func decodeKey(data []byte) ([]byte, error) {
	text, err := decodeMarked(data)
	if err != nil {
		text = withLF(data)
	}
	return bytes.TrimRight(text, "\r\n"), nil
}

func withLF(text []byte) []byte { return bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")) }

// decode reads data in the encoding of its byte order mark, or else in unmarked. An error calls the encoding name.
func decode(data []byte, unmarked encoding.Encoding, name string) ([]byte, error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(unmarked.NewDecoder()), data)
	if err != nil {
		return nil, err
	}

	replacement := []byte("\ufffd") // decoders write it for invalid input, and report no error
	if bytes.Count(text, replacement) > bytes.Count(data, replacement) {
		before, _, _ := bytes.Cut(text, replacement)
		return nil, fmt.Errorf("line %d is not valid %s: correct it, or convert the file to UTF-8", bytes.Count(before, []byte("\n"))+1, name)
	}
	return withLF(text), nil
}

func checkNoNUL(text []byte) error {
	if bytes.IndexByte(text, 0) >= 0 {
		return errors.New("it has NUL bytes, so it is binary, UTF-32, or UTF-16 without a byte order mark: save it as UTF-8 text")
	}
	return nil
}

// codePageNames maps the names that VMware and .NET write to those of the WHATWG encoding standard.
var codePageNames = map[string]string{
	"": "utf-8", "windows-932": "shift_jis", "windows-936": "gbk", "windows-950": "big5", "windows-65001": "utf-8",
	"cp932": "shift_jis", "cp936": "gbk", "cp949": "euc-kr", "cp950": "big5",
	"utf-16": "utf-8", // as in HTML: the declaration could not have been read in real UTF-16
}

// CodePageToUTF8 is like NormalizeText for a file that declares its code page. An empty codePage means UTF-8.
// A byte order mark outranks the declaration, because editors convert a file without updating that.
func CodePageToUTF8(codePage string, data []byte) ([]byte, error) {
	label := strings.TrimSuffix(strings.ToLower(strings.TrimSpace(codePage)), "-2000")
	label = strings.Replace(label, "windows_", "windows-", 1)
	label = cmp.Or(codePageNames[label], label)
	page, err := htmlindex.Get(label)
	if err != nil {
		return nil, fmt.Errorf("the code page %.40q is not known: save the file as UTF-8, and declare that", codePage)
	}

	text, err := decode(data, page, label)
	if err != nil {
		return nil, err
	}
	return text, checkNoNUL(text)
}

var vmwareEncoding = regexp.MustCompile(`(?im)^[ \t]*\.?encoding[ \t]*=[ \t]*"?([^"\s]*)`)

// DeclaredVMwareCodePage returns the code page that a .vmx file or VMDK descriptor declares, or "".
func DeclaredVMwareCodePage(data []byte) string {
	if m := vmwareEncoding.FindSubmatch(data); m != nil {
		return string(m[1])
	}
	return ""
}
