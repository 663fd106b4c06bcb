package cli

import (
	"bytes"
	"io"
	"strings"
	"unicode"
)

// Harmless writes to w what is text, and a mark for each character that a terminal would obey. Names
// and descriptions come from files, places and guests that others have written.
func Harmless(w io.Writer) io.Writer { return harmless{w} }

type harmless struct{ to io.Writer }

func (h harmless) Write(p []byte) (int, error) {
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

// Cell keeps a text to its line and column of a table.
func Cell(text string) string { return strings.Join(strings.Fields(text), " ") }
