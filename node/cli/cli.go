package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"github.com/urfave/cli/v2"

	"vmctl/node/version"
)

// defaultRuntimeDir holds the sockets. defaultStateDir holds everything that must survive a reboot.
const (
	defaultRuntimeDir = "/run/vmctl"
	defaultStateDir   = "/var/lib/vmctl"
	socketName        = "vmctl.sock"
)

// Main runs the command line and returns the exit code.
func Main(args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal kills the process immediately
	stdout, stderr = filterTerminal(stdout, false), filterTerminal(stderr, true)
	app := newApp(stdin, stdout, stderr)
	if n := len(args); n > 1 && args[n-1] == completionFlag && !slices.Contains(args, "--") {
		for _, word := range completions(ctx, app, args[1:n-1]) {
			fmt.Fprintln(stdout, word)
		}
		return 0
	}
	ordered, err := reorderArgs(app, args)
	if err == nil {
		err = app.RunContext(ctx, ordered)
	}
	return reportError(redactArgSecrets(err, args), stderr)
}

func newApp(stdin io.Reader, stdout, stderr io.Writer) *cli.App {
	return &cli.App{
		Name:    "vmctl",
		Usage:   "run QEMU/KVM virtual machines with high availability on two hosts",
		Version: version.String(),
		Description: "vmctl runs virtual machines (guests) on a pair of hosts. It replicates each protected guest to\n" +
			"the other host as checkpoints: consistent copies of memory, device state and disks. If a host\n" +
			"fails, the other host resumes its guests from their last checkpoints.\n\n" +
			"Results go to standard output, messages to standard error. Global options can be given\n" +
			"before or after the command.\n\n" +
			"Exit codes: 0 success; 1 failure; 2 usage error; 3 not found; 4 conflict with the current\n" +
			"state; 5 node unreachable; 6 refused for safety.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "socket", Value: defaultRuntimeDir + "/" + socketName, EnvVars: []string{"VMCTL_SOCKET"}, Usage: "`PATH` of the agent's socket"},
			&cli.StringFlag{Name: "output", Value: "table", EnvVars: []string{"VMCTL_OUTPUT"}, Usage: "print results in this `FORMAT`: table or json"},
			&cli.StringFlag{Name: "remote", Usage: "run the command at the site `NAME`; see 'vmctl remote'"},
			&cli.StringFlag{Name: "node", Usage: "run the command on the cluster's node `NAME`"},
		},
		Before: checkGlobalFlags,
		Commands: setUsageHandlers(withConnection("", []*cli.Command{
			nodeCommand(), clusterCommand(), witnessCommand(), vmCommand(), snapshotCommand(), backupCommand(), exportCommand(), importCommand(), imageCommand(), poolCommand(), deviceCommand(), applyCommand(), migrateCommand(), haCommand(), ftCommand(),
			eventsCommand(), statusCommand(), jobCommand(), topCommand(), balanceCommand(), webConsoleCommand(), remoteCommand(), doctorCommand(), supportCommand(), guardCommand(), senderCommand(), watchdogCommand(),
		})),
		Reader:                 stdin,
		Writer:                 stdout,
		ErrWriter:              stderr,
		HideHelpCommand:        true,
		UseShortOptionHandling: false,
		// Do not split the values of repeatable flags at commas, as in --nic bridge=br0,vlan=20.
		DisableSliceFlagSeparator: true,
		ExitErrHandler:            func(*cli.Context, error) {}, // do not let the parser exit: Main prints the error and returns the exit code
		OnUsageError:              onUsageError,
		CommandNotFound:           nil,
		Action:                    unknownCommand,
	}
}

// checkGlobalFlags validates --output. It also resets --output and --socket to their defaults if
// they are empty, which happens when their environment variables are set but empty.
func checkGlobalFlags(c *cli.Context) error {
	for flag, value := range map[string]string{"output": "table", "socket": defaultRuntimeDir + "/" + socketName} {
		if c.String(flag) == "" {
			if err := c.Set(flag, value); err != nil {
				return err
			}
		}
	}
	if output := c.String("output"); output != "table" && output != "json" {
		return usageErrorf(c, "--output %q: use table or json", output)
	}
	return nil
}
