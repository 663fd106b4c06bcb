package cli

import (
	"bufio"
	"cmp"
	"errors"
	"io"
	"strings"

	"github.com/urfave/cli/v2"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// scanLines reads piped answers one at a time, also if a Windows shell has put a byte order mark before them.
func scanLines(in io.Reader) *bufio.Scanner {
	return bufio.NewScanner(transform.NewReader(in, unicode.BOMOverride(transform.Nop)))
}

// readLine returns the next piped answer. It rejects one that nobody could type at a login, because it came in another encoding.
func readLine(input *bufio.Scanner) (string, error) {
	input.Scan()
	line := strings.TrimRight(input.Text(), "\r")
	switch {
	case line == "":
		return "", cmp.Or(input.Err(), errors.New("standard input has no line for it"))
	case strings.ContainsAny(line, "\x00\ufffd"): // U+FFFD also matches invalid UTF-8
		return "", errors.New("standard input is not UTF-8, or UTF-16 with a byte order mark")
	}
	return line, nil
}

// readPassword reads a password. On a terminal it prompts twice without echo; otherwise it reads one line.
func readPassword(in io.Reader, out io.Writer) (string, error) {
	if terminal := terminalFile(in); terminal != nil {
		return promptPassword(terminal, out)
	}
	return readLine(scanLines(in))
}

// readFileOrStdin reads a text file, or standard input if file is "-".
func readFileOrStdin(stdin io.Reader, file string) ([]byte, error) {
	if file == "-" {
		return parse.ReadText(stdin, "standard input")
	}
	return parse.ReadTextFile(file)
}

// readInput is like readFileOrStdin. On cancellation it abandons a blocked read, which then ends with the process. An error
// calls the text what.
func readInput(c *cli.Context, what, file string) ([]byte, error) {
	type result struct {
		data []byte
		err  error
	}
	read := make(chan result, 1)
	go func() {
		data, err := readFileOrStdin(c.App.Reader, file)
		read <- result{data, err}
	}()

	select {
	case r := <-read:
		if r.err != nil {
			return nil, api.Errorf(api.Usage, "read %s: %v", what, r.err)
		}
		return r.data, nil
	case <-c.Context.Done():
		return nil, c.Context.Err()
	}
}
