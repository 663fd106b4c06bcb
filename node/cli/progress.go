package cli

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/vm/redact"
)

// progressLine is a terminal line that is overwritten with each progress update. A nil
// *progressLine prints nothing.
type progressLine struct{ to *os.File }

// newProgressLine returns a progress line on stream, or nil if stream is not a terminal.
func newProgressLine(stream any) *progressLine {
	if !isTerminal(stream) {
		return nil
	}
	return &progressLine{fileOf(stream)}
}

// Set replaces the line's contents with text; an empty text clears the line. Text is truncated to
// the terminal's width, because a wrapped line cannot be overwritten.
func (l *progressLine) Set(text string) {
	if l == nil {
		return
	}
	text = redact.Text(stripEscapes(text))
	width := 80
	if size, err := unix.IoctlGetWinsize(int(l.to.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
		width = int(size.Col)
	}
	if runes := []rune(text); len(runes) >= width {
		text = string(runes[:width-1])
	}
	fmt.Fprintf(l.to, "\r\x1b[K%s\r", text)
}

// isTerminal reports whether stream is a character device, which is taken to be a terminal.
func isTerminal(stream any) bool {
	file := fileOf(stream)
	if file == nil {
		return false
	}
	info, err := file.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}

// fileOf returns the file behind a stream, or nil.
func fileOf(stream any) *os.File {
	if t, ok := stream.(*filteredTerminal); ok {
		return t.file
	}
	file, _ := stream.(*os.File)
	return file
}
