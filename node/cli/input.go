package cli

import (
	"bufio"
	"errors"
	"io"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// scanLines reads piped answers one at a time, also if a Windows shell has put a byte order mark before them.
func scanLines(in io.Reader) *bufio.Scanner {
	return bufio.NewScanner(transform.NewReader(in, unicode.BOMOverride(transform.Nop)))
}

// checkTypable rejects a piped password that nobody could type at a login, because it came in another encoding.
func checkTypable(text string) error {
	if strings.ContainsAny(text, "\x00\ufffd") { // U+FFFD also matches invalid UTF-8
		return errors.New("standard input is not UTF-8, or UTF-16 with a byte order mark")
	}
	return nil
}
