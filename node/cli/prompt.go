package cli

import (
	"bufio"
	"context"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	"vmctl/node/api"
)

// readConfirmation reads one line and reports whether the answer is yes.
func readConfirmation(in io.Reader) bool {
	line, _ := bufio.NewReader(in).ReadString('\n')
	answer := strings.ToLower(strings.TrimSpace(line))
	return answer == "y" || answer == "yes"
}

// promptPassword asks twice for a password on a terminal, without echo. It writes the prompts to
// out, and returns context.Canceled after Ctrl-C.
func promptPassword(terminal *os.File, out io.Writer) (string, error) {
	typed, err := promptSecrets(terminal, out, "Password: ", "Repeat the password: ")
	if err != nil {
		return "", err
	}
	if typed[0] != typed[1] || typed[0] == "" {
		return "", api.Errorf(api.Usage, "the password is empty, or the two entries differ")
	}
	return typed[0], nil
}

func promptSecrets(terminal *os.File, out io.Writer, questions ...string) ([]string, error) {
	oldState, err := term.MakeRaw(int(terminal.Fd())) // in raw mode Ctrl-C raises no signal, so the terminal is always restored
	if err != nil {
		return nil, err
	}
	defer func() { _ = term.Restore(int(terminal.Fd()), oldState) }()
	prompter := term.NewTerminal(struct {
		io.Reader
		io.Writer
	}{terminal, out}, "")
	typed := make([]string, len(questions))
	for i, question := range questions {
		if typed[i], err = prompter.ReadPassword(question); err != nil {
			return nil, context.Canceled
		}
	}
	return typed, nil
}
