package cli

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"

	"github.com/urfave/cli/v2"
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

// confirmInterrupt returns a context that Ctrl-C cancels only after the user confirms question. The
// operation continues while the prompt is open. SIGTERM, a second Ctrl-C, or Ctrl-C without a
// terminal cancels immediately.
//
// The caller must wrap its progress output in the returned function show. show skips the output
// while the prompt is open, because a progress line would erase the prompt.
func confirmInterrupt(c *cli.Context, question string) (ctx context.Context, show func(write func()), done func()) {
	if !isTerminal(c.App.ErrWriter) || !isTerminal(c.App.Reader) {
		return c.Context, func(write func()) { write() }, func() {}
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.Context))
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	answers := make(chan bool)
	var outputMu sync.Mutex
	prompting := false // written with outputMu held
	printText := func(text string, isPrompt bool) {
		outputMu.Lock()
		defer outputMu.Unlock()
		prompting = isPrompt
		fmt.Fprint(c.App.ErrWriter, text)
	}
	show = func(write func()) {
		outputMu.Lock()
		defer outputMu.Unlock()
		if !prompting {
			write()
		}
	}
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case s := <-signals:
				if s != os.Interrupt || prompting {
					cancel()
					return
				}
				printText("\n"+question+" [y/N] ", true)
				go func() { // the read of the answer may stay blocked until the process exits
					select {
					case answers <- readConfirmation(c.App.Reader):
					case <-ctx.Done():
					}
				}()
			case confirmed := <-answers:
				if confirmed {
					cancel()
					return
				}
				printText("Continuing.\n", false)
			}
		}
	}()
	return ctx, show, func() { signal.Stop(signals); cancel() }
}
