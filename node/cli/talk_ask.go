package cli

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"

	"github.com/urfave/cli/v2"
)

// confirmInterrupt returns a context that Ctrl-C cancels only after the user confirms question. The
// operation continues while the prompt is open. SIGTERM, a second Ctrl-C, or Ctrl-C without a
// terminal cancels immediately.
//
// show calls write unless the prompt is open, because a progress line would erase the prompt.
func AskBefore(c *cli.Context, question string) (ctx context.Context, show func(write func()), done func()) {
	if !IsTerminal(c.App.ErrWriter) || !IsTerminal(c.App.Reader) {
		return c.Context, func(write func()) { write() }, func() {}
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.Context))
	caught := make(chan os.Signal, 2)
	signal.Notify(caught, os.Interrupt, syscall.SIGTERM)
	answers := make(chan string)
	var screen sync.Mutex
	asked := false // written with outputMu held
	say := func(text string, asks bool) {
		screen.Lock()
		defer screen.Unlock()
		asked = asks
		fmt.Fprint(c.App.ErrWriter, text)
	}
	show = func(write func()) {
		screen.Lock()
		defer screen.Unlock()
		if !asked {
			write()
		}
	}
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case s := <-caught:
				if s != os.Interrupt || asked {
					cancel()
					return
				}
				say("\n"+question+" [y/N] ", true)
				go func() { // may stay blocked until the process exits
					line, _ := bufio.NewReader(c.App.Reader).ReadString('\n')
					select {
					case answers <- strings.ToLower(strings.TrimSpace(line)):
					case <-ctx.Done():
					}
				}()
			case answer := <-answers:
				if answer == "y" || answer == "yes" {
					cancel()
					return
				}
				say("It goes on.\n", false)
			}
		}
	}()
	return ctx, show, func() { signal.Stop(caught); cancel() }
}
