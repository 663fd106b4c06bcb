package cli

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/vm/redact"
)

// Live is one line of a terminal that says how far something is; nil: there is no terminal.
type Live struct{ to *os.File }

// LiveOn is a line on stream, if that is a terminal.
func LiveOn(stream any) *Live {
	if !IsTerminal(stream) {
		return nil
	}
	return &Live{fileOf(stream)}
}

// Say puts text in place of what stood there; empty: nothing stands there any more. What is
// longer than the line is cut off: it could not be replaced.
func (l *Live) Say(text string) {
	if l == nil {
		return
	}
	text = redact.Text(Plain(text))
	width := 80
	if size, err := unix.IoctlGetWinsize(int(l.to.Fd()), unix.TIOCGWINSZ); err == nil && size.Col > 0 {
		width = int(size.Col)
	}
	if letters := []rune(text); len(letters) >= width {
		text = string(letters[:width-1])
	}
	fmt.Fprintf(l.to, "\r\x1b[K%s\r", text)
}

// IsTerminal says whether a person may read the stream.
func IsTerminal(stream any) bool {
	file := fileOf(stream)
	if file == nil {
		return false
	}
	info, err := file.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}

// fileOf returns the file behind a stream, or nil.
func fileOf(stream any) *os.File {
	if t, ok := stream.(*terminal); ok {
		return t.file
	}
	file, _ := stream.(*os.File)
	return file
}
