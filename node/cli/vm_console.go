package cli

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"vmctl/node/api"
)

// consoleEscape is the key that disconnects from a serial console: Ctrl-].
const consoleEscape = 0x1d

func vmConsoleCommand() *cli.Command {
	return &cli.Command{
		Name: "console", Usage: "connect to the serial console of a guest; Ctrl-] disconnects", ArgsUsage: "NAME",
		Description: "Several users can be connected at once. If standard input is not a terminal, it is sent to\n" +
			"the guest, and the console stays open after the input ends. `vmctl vm logs` also shows all\n" +
			"console output.",
		Flags: []cli.Flag{&cli.BoolFlag{
			Name: "vnc", Usage: "connect standard input and output to the guest's VNC display, for a VNC viewer", DisableDefaultText: true,
		}},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NAME")
			if err != nil {
				return err
			}
			if c.Bool("vnc") {
				return relayVNC(c, args[0])
			}
			conn, err := agentClient(c).Console(c.Context, args[0])
			if err != nil {
				return err
			}
			defer conn.Close()
			out := c.App.Writer
			if file := terminalFile(c.App.Reader); file != nil {
				if screen := terminalFile(out); screen != nil {
					out = screen // an interactive console needs the guest's escape sequences
				}
				fmt.Fprintf(c.App.ErrWriter, "connected to the console of %s; press Ctrl-] to disconnect\r\n", args[0])
				state, err := term.MakeRaw(int(file.Fd()))
				if err == nil {
					defer term.Restore(int(file.Fd()), state)
				}
			}
			defer context.AfterFunc(c.Context, func() { conn.Close() })()
			err = relayConsole(c.App.Reader, out, conn)
			if c.Context.Err() != nil {
				return c.Context.Err()
			}
			if errors.Is(err, errConsoleClosed) {
				fmt.Fprintf(c.App.ErrWriter, "\r\nthe console of %s has closed%s\r\n", args[0], whyConsoleClosed(c, args[0]))
				return nil
			}
			return err
		},
	}
}

var errConsoleClosed = errors.New("the guest's side has closed the console")

// whyConsoleClosed returns the end of the message about a closed console.
func whyConsoleClosed(c *cli.Context, name string) string {
	ctx, cancel := context.WithTimeout(c.Context, pollTimeout)
	defer cancel()
	switch v, err := agentClient(c).VM(ctx, name); {
	case err != nil:
		return ": " + api.AsError(err).Message
	case !v.Run:
		return ", because the guest was stopped"
	}
	return ", as it does at a migration, a failover, or a restart of the guest or its agent; run the command again to reconnect"
}

// relayVNC connects standard input and output to the guest's VNC server until either side closes.
// VNC is a binary protocol, so there is no escape key.
func relayVNC(c *cli.Context, guest string) error {
	if isTerminal(c.App.Reader) {
		return usageErrorf(c, "--vnc speaks the VNC protocol; to offer it to a viewer on a port, run: "+
			"socat TCP-LISTEN:5900,bind=localhost,fork EXEC:'vmctl vm console %s --vnc'", guest)
	}
	conn, err := api.OpenScreen(c.Context, agentClient(c), guest)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(c.Context)
	defer cancel()
	context.AfterFunc(ctx, func() { conn.Close() })
	go func() { // ends with the process, because a read of standard input cannot be cancelled
		_, _ = io.Copy(conn, c.App.Reader)
		cancel()
	}()
	if _, err := io.Copy(c.App.Writer, conn); ctx.Err() == nil {
		return err
	}
	return c.Context.Err()
}

// relayConsole copies data in both directions until the guest's side closes or the user types
// consoleEscape. EOF on a file or pipe leaves the console open, because the guest's reply may still
// be coming.
func relayConsole(in io.Reader, out io.Writer, conn io.ReadWriteCloser) error {
	escaped := make(chan struct{})
	go func() { // ends with the process: a terminal read cannot be cancelled
		buffer := make([]byte, 4096)
		for {
			n, err := in.Read(buffer)
			if i := bytes.IndexByte(buffer[:n], consoleEscape); i >= 0 {
				_, _ = conn.Write(buffer[:i])
				close(escaped)
				conn.Close()
				return
			}
			if _, werr := conn.Write(buffer[:n]); werr != nil || err != nil {
				return
			}
		}
	}()
	_, err := io.Copy(out, conn)
	select {
	case <-escaped:
		return nil
	default:
		return cmp.Or(err, errConsoleClosed)
	}
}
