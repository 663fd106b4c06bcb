package cli

import (
	"fmt"
	"os"

	"github.com/urfave/cli/v2"

	"vmctl/vm/redact"
)

// progressLine is a terminal line that is overwritten with each progress update. A nil
// *progressLine prints nothing.
type progressLine struct{ to *os.File }

// newProgressLine returns a progress line on standard error. It returns nil if standard error is
// not a terminal or the output is JSON.
func newProgressLine(c *cli.Context) *progressLine {
	to := terminalFile(c.App.ErrWriter)
	if to == nil || isJSONOutput(c) {
		return nil
	}
	return &progressLine{to}
}

// Set replaces the line's contents with text; an empty text clears the line. Text is truncated to
// the terminal's width, because a wrapped line cannot be overwritten.
func (l *progressLine) Set(text string) {
	if l == nil {
		return
	}
	text = redact.Text(stripEscapes(text))
	width, _ := terminalSize(l.to)
	if runes := []rune(text); len(runes) >= width {
		text = string(runes[:width-1])
	}
	fmt.Fprintf(l.to, "\r\x1b[K%s\r", text)
}

// Clear erases the line.
func (l *progressLine) Clear() { l.Set("") }
