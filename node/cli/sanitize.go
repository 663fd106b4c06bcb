package cli

import (
	"bytes"
	"io"
	"strings"
	"unicode"
)

// sanitizeOutput returns a writer that replaces control characters, except newline and tab, with
// U+FFFD. Names and descriptions are untrusted: they come from files, backup targets and guests
// that others may have written.
func sanitizeOutput(w io.Writer) io.Writer { return sanitizingWriter{w} }

type sanitizingWriter struct{ to io.Writer }

func (h sanitizingWriter) Write(p []byte) (int, error) {
	_, err := h.to.Write(bytes.Map(func(r rune) rune {
		if unicode.IsControl(r) && r != '\n' && r != '\t' {
			return unicode.ReplacementChar
		}
		return r
	}, p))
	if err != nil {
		return 0, err
	}
	return len(p), nil
}

// tableCell collapses the white space in text, so that the text stays in its table row and column.
func tableCell(text string) string { return strings.Join(strings.Fields(text), " ") }
