package cli

import (
	"os"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"
)

var escapeSequenceCases = map[string]string{
	"[\x1b[0;32m OK \x1b[0m] größe\r\n":         "[ OK ] größe\n",
	"a\x1b]0;title\x07b\x1b]52;c;aGk=\x1b\\c":   "abc",
	"\x1bc\x1b(0\x1bP$q\"p\x1b\\\x1b[6nplain\t": "plain\t",
	"\u009b2Ja\x9b2J\x08\x0e\x7f":               "a\ufffd2J",
	"\x1b]never ends\nnext line":                "\nnext line",
}

func TestStripEscapes(t *testing.T) {
	for text, want := range escapeSequenceCases {
		if got := stripEscapes(text); got != want {
			t.Errorf("%q becomes %q, want %q", text, got, want)
		}
	}
}

// FuzzFilter checks that no control character passes the filter, and that the result does not
// depend on how the input is split into writes.
func FuzzFilter(f *testing.F) {
	for text := range escapeSequenceCases {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var byBytes []byte
		var split escapeFilter
		for i := range len(text) {
			byBytes = append(byBytes, split.strip([]byte{text[i]})...)
		}
		atOnce := stripEscapes(text)
		isControl := func(r rune) bool { return unicode.IsControl(r) && r != '\n' && r != '\t' }
		if atOnce != string(byBytes) || !utf8.ValidString(atOnce) || strings.ContainsFunc(atOnce, isControl) {
			t.Errorf("%q becomes %q, and byte by byte %q", text, atOnce, byBytes)
		}
	})
}

// TestIsTerminal checks that a character device is not mistaken for a terminal.
func TestIsTerminal(t *testing.T) {
	null, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	_, terminal := openPTY(t)
	for name, test := range map[string]struct {
		stream any
		want   bool
	}{
		"terminal": {terminal, true}, "filtered terminal": {filterTerminal(terminal, false), true},
		os.DevNull: {null, false}, "buffer": {new(strings.Builder), false}, "nil": {nil, false},
	} {
		if got := isTerminal(test.stream); got != test.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}
