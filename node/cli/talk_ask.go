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

// AskBefore gives a context for work that goes on while its user is asked whether he means
// his Ctrl-C. Without a terminal, or at the second one, it ends at once. show calls
// write unless the question is open, which a live line would erase.
func AskBefore(c *cli.Context, question string) (ctx context.Context, show func(write func()), done func()) {
	if !IsTerminal(c.App.ErrWriter) || !IsTerminal(c.App.Reader) {
		return c.Context, func(write func()) { write() }, func() {}
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.Context))
	caught := make(chan os.Signal, 2)
	signal.Notify(caught, os.Interrupt, syscall.SIGTERM)
	answers := make(chan string)
	var screen sync.Mutex
	asked := false // changed under screen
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
				go func() { // it may never be answered: the process ends first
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
