package parse

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"
)

func inUTF16(order binary.AppendByteOrder, text string) string {
	var data []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		data = order.AppendUint16(data, unit)
	}
	return string(data)
}

func TestTextAsEditorsSaveIt(t *testing.T) {
	const want = "name: wëb😀\ncount: 2\n"
	windows := "\ufeff" + strings.ReplaceAll(want, "\n", "\r\n")
	for name, saved := range map[string]string{
		"plain":                   want,
		"mark":                    "\ufeff" + want,
		"Windows' lines":          windows,
		"UTF-16":                  inUTF16(binary.LittleEndian, windows),
		"UTF-16, high byte first": inUTF16(binary.BigEndian, windows),
	} {
		got, err := ReadText(strings.NewReader(saved), "a.yaml")
		if err != nil || string(got) != want {
			t.Errorf("%s: %q, %v", name, got, err)
		}

		var w whole
		err = DecodeYAML([]byte(saved), &w, ErrorHints{})
		if err != nil || w.Name != "wëb😀" || w.Count != 2 {
			t.Errorf("%s: %+v, %v", name, w, err)
		}
	}
}

func TestUnreadableTextNamesTheCause(t *testing.T) {
	whole := inUTF16(binary.LittleEndian, "\ufeffa: 1\nb: 😀")
	for saved, want := range map[string]string{
		inUTF16(binary.LittleEndian, "a: 1"): "UTF-16 without a byte order mark",
		inUTF16(binary.BigEndian, "a: 1"):    "UTF-16 without a byte order mark",
		"\xff\xfe\x00\x00a\x00\x00\x00":      "UTF-32",
		"\x1f\x8b\x08\x00\x00\x00":           "binary",
		whole[:len(whole)-1]:                 "line 2 is not valid UTF-16",
		whole[:len(whole)-2]:                 "line 2 is not valid UTF-16",
	} {
		_, err := ReadText(strings.NewReader(saved), "a.yaml")
		if err == nil || !strings.HasPrefix(err.Error(), "a.yaml: ") || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v; want %s", saved, err, want)
		}
	}
}

// Certificates and AWS profiles have comments in any code page, and a stored label can hold U+FFFD.
func TestTextWithoutMarkIsUnchanged(t *testing.T) {
	for _, saved := range []string{"", "a", "# k\xfcche\n", "a: \ufffd"} {
		got, err := NormalizeText([]byte(saved))
		if err != nil || string(got) != saved {
			t.Errorf("%q: %q, %v", saved, got, err)
		}
	}
}

func TestKeyFileMayBeBinary(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	for saved, want := range map[string]string{
		"\x9c\x00\xf1k":                               "\x9c\x00\xf1k",
		"\xff\xfe\x00\xd8k\r\n":                       "\xff\xfe\x00\xd8k",
		inUTF16(binary.LittleEndian, "\ufeffkey\r\n"): "key",
	} {
		if err := os.WriteFile(path, []byte(saved), 0o600); err != nil {
			t.Fatal(err)
		}

		got, err := ReadKeyFile(path)
		if err != nil || string(got) != want {
			t.Errorf("%q: %q, %v", saved, got, err)
		}
	}
}
