package cli

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmExecCommand() *cli.Command {
	return &cli.Command{
		Name: "exec", Usage: "run a program in a guest through its guest agent", ArgsUsage: "NAME -- COMMAND...",
		Description: "The guest needs qemu-guest-agent, but no network. The program runs as root or SYSTEM, without a\n" +
			"shell or a terminal. Its output appears when it has ended, and vmctl exits with its exit code.\n" +
			"Without -- before the program, a flag after it is refused.\n\n" +
			"Only admins may do this. The audit log records the command line, so pass secrets with --stdin.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "stdin", Aliases: []string{"i"}, Usage: "pass up to 64 KiB of standard input to the program", DisableDefaultText: true},
			&cli.DurationFlag{Name: "timeout", Value: api.DefaultExecTimeout, Usage: "stop waiting after `TIME`; the program keeps running"},
		},
		Action: vmExec,
	}
}

// takesGuestCommand reports whether a command's last arguments are a command line for the guest.
func takesGuestCommand(command *cli.Command) bool {
	return strings.Contains(command.ArgsUsage, "-- COMMAND")
}

// programExit is the exit code of a program that has failed in a guest. vmctl passes it on without a message.
type programExit int64

func (e programExit) Error() string { return fmt.Sprintf("exit code %d", int64(e)) }

// code keeps a wide exit code of Windows, such as 256, from being cut down to 0.
func (e programExit) code() int {
	if e < 0 || e > math.MaxUint8 {
		return math.MaxUint8
	}
	return int(e)
}

func vmExec(c *cli.Context) error {
	options, err := execOptions(c)
	if err != nil {
		return err
	}

	result, err := agentClient(c).Exec(c.Context, c.Args().First(), options)
	if err != nil {
		return err
	}
	if err := printExecResult(c, result); err != nil {
		return err
	}

	if result.Truncated {
		printWarnings(c, "the guest agent has dropped the end of the output")
	}
	if result.ExitCode != 0 {
		return programExit(result.ExitCode)
	}
	return nil
}

func execOptions(c *cli.Context) (options api.ExecOptions, err error) {
	if c.NArg() < 2 {
		_, err = exactArgs(c, "NAME", "COMMAND")
		return options, err
	}
	if c.Duration("timeout") <= 0 {
		return options, usageErrorf(c, "--timeout %s: use more than 0", c.Duration("timeout"))
	}

	options = api.ExecOptions{Command: c.Args().Tail(), TimeoutSeconds: c.Duration("timeout").Seconds()}
	if !c.Bool("stdin") {
		return options, nil
	}
	if isTerminal(c.App.Reader) {
		return options, usageErrorf(c, "--stdin needs a file or a pipe; for a session, use `vmctl vm ssh` or `vmctl vm console`")
	}

	stdin, err := io.ReadAll(io.LimitReader(c.App.Reader, api.MaxExecStdin+1))
	if err != nil {
		return options, fmt.Errorf("read standard input: %w", err)
	}
	options.StdinBase64 = base64.StdEncoding.EncodeToString(stdin)
	_, err = options.Stdin()
	return options, err
}

func printExecResult(c *cli.Context, result api.ExecResult) error {
	stdout, outErr := base64.StdEncoding.DecodeString(result.StdoutBase64)
	stderr, errErr := base64.StdEncoding.DecodeString(result.StderrBase64)
	if err := errors.Join(outErr, errErr); err != nil {
		return fmt.Errorf("decode the program's output: %w", err)
	}

	if isJSONOutput(c) {
		asText := struct {
			ExitCode  int64  `json:"exit_code"`
			Stdout    string `json:"stdout"`
			Stderr    string `json:"stderr"`
			Truncated bool   `json:"truncated"`
		}{result.ExitCode, string(stdout), string(stderr), result.Truncated}
		return printResult(c, asText, nil)
	}

	_, outErr = c.App.Writer.Write(stdout)
	_, errErr = c.App.ErrWriter.Write(stderr)
	return errors.Join(outErr, errErr)
}
