package cli

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/urfave/cli/v2"
)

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
