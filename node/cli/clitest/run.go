package clitest

import (
	"context"
	"flag"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"vmctl/node/cli"
	"vmctl/node/service/agenttest"
)

// Result is what a user sees of a command.
type Result struct {
	Host, Command  string
	Stdout, Stderr string
	ExitCode       int
}

// Output returns both streams.
func (r Result) Output() string { return r.Stdout + r.Stderr }

// Err returns nil if the command has succeeded.
func (r Result) Err() error {
	if r.ExitCode == 0 {
		return nil
	}
	return fmt.Errorf("on %s, `%s` exits with %d: %s", r.Host, r.Command, r.ExitCode, r.Output())
}

// timeout ends a command that hangs, by the bubble's clock.
const timeout = 10 * time.Minute

// Run runs a command line, such as "vmctl ha why web", on a host. White space separates its words; there are no quotes.
func Run(host *agenttest.Agent, command string) Result {
	ctx, cancel := context.WithTimeout(host.T.Context(), timeout)
	defer cancel()

	// With the default socket, `cluster init` would start the service of the machine that runs the test.
	args := []string{"vmctl", "--socket", filepath.Join(host.Config.RuntimeDir, "vmctl.sock")}
	args = append(args, strings.Fields(strings.TrimPrefix(command, "vmctl "))...)

	var stdout, stderr strings.Builder
	host.Site.Note("%s# %s", host.Node, command)
	code := cli.RunWithAgent(ctx, host.Client, args, &stdout, &stderr)
	host.Site.Note("exit code %d\n%s%s", code, &stdout, &stderr)
	return Result{Host: host.Node, Command: command, Stdout: stdout.String(), Stderr: stderr.String(), ExitCode: code}
}

// MustRun is like Run, but ends the test if the command fails. It returns the output.
func MustRun(host *agenttest.Agent, command string) string {
	host.T.Helper()
	result := Run(host, command)
	host.Must(result.Err())
	return result.Output()
}

// The parser shares two flags between all commands, and writes to them, which is a race between parallel tests.
func init() {
	urfave.HelpFlag = sharedFlag{urfave.HelpFlag.(*urfave.BoolFlag)}
	urfave.VersionFlag = sharedFlag{urfave.VersionFlag.(*urfave.BoolFlag)}
}

type sharedFlag struct{ *urfave.BoolFlag }

func (f sharedFlag) Apply(set *flag.FlagSet) error {
	private := *f.BoolFlag
	return private.Apply(set)
}
