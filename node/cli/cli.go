package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/version"
	"vmctl/vm/redact"
	"vmctl/vm/specs"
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
	return runAndReport(ctx, app, args)
}

// RunWithAgent is like Main for a caller that has its own connection to the agent. It leaves signals to the caller, and reads no input.
func RunWithAgent(ctx context.Context, agent *api.Client, args []string, stdout, stderr io.Writer) int {
	app := newApp(strings.NewReader(""), stdout, stderr)
	app.Metadata = map[string]any{clientKey: agent}
	return runAndReport(ctx, app, args)
}

func runAndReport(ctx context.Context, app *cli.App, args []string) int {
	err := runApp(ctx, app, args)
	return reportError(redactArgSecrets(err, args), app.ErrWriter)
}

// runApp answers a request for help before anything is parsed, so that a half-typed command can neither fail nor run.
func runApp(ctx context.Context, app *cli.App, args []string) error {
	words := args[min(1, len(args)):]
	topic, isHelp := helpTopic(app, words)
	if isHelp {
		return showHelp(app, topic)
	}
	if err := checkNewName(app, words); err != nil {
		return err
	}
	if err := checkGuestCommand(app, words); err != nil {
		return err
	}

	ordered, err := reorderArgs(app, args)
	if err != nil {
		return err
	}
	return app.RunContext(ctx, ordered)
}

func newApp(stdin io.Reader, stdout, stderr io.Writer) *cli.App {
	return &cli.App{
		Name:    "vmctl",
		Usage:   "run QEMU/KVM virtual machines with high availability on 2 to 16 hosts",
		Version: version.String(),
		Description: "vmctl runs virtual machines (guests) on a cluster of 2 to 16 hosts (nodes). Each protected guest\n" +
			"has a replica on one other node, the guest's partner: its disks and, as checkpoints, its memory\n" +
			"and device state. If a node fails, each of its guests resumes or boots on its partner.\n\n" +
			"Results go to standard output, messages to standard error. Global options can be given\n" +
			"before or after the command.\n\n" +
			"Exit codes: 0 success; 1 failure; 2 usage error; 3 not found; 4 conflict with the current\n" +
			"state; 5 node unreachable; 6 refused for safety.",
		Flags: []cli.Flag{
			&cli.StringFlag{
				Name: "socket", Value: defaultRuntimeDir + "/" + socketName, EnvVars: []string{"VMCTL_SOCKET"}, Usage: "`PATH` of the agent's socket",
			},
			&cli.StringFlag{
				Name: "output", Aliases: []string{"o"}, Value: "table", EnvVars: []string{"VMCTL_OUTPUT"},
				Usage: "print results in this `FORMAT`: table or json",
			},
			&cli.BoolFlag{Name: "json", Usage: "short for --output json", DisableDefaultText: true},
			&cli.StringFlag{Name: "remote", Usage: "run the command at the site `NAME`; see 'vmctl remote'"},
			&cli.StringFlag{Name: "node", Usage: "run the command on the cluster's node `NAME`"},
		},
		Before: checkGlobalFlags,
		Commands: setUsageHandlers(withConnection("", []*cli.Command{
			nodeCommand(), clusterCommand(), witnessCommand(), vmCommand(), snapshotCommand(), backupCommand(), drCommand(),
			exportCommand(), importCommand(), imageCommand(), poolCommand(), deviceCommand(), applyCommand(),
			migrateCommand(), haCommand(), ftCommand(), upgradeCommand(),
			eventsCommand(), reportCommand(), statusCommand(), alarmCommand(), jobCommand(), topCommand(), balanceCommand(), webConsoleCommand(),
			remoteCommand(), doctorCommand(), selftestCommand(), supportCommand(), guardCommand(), senderCommand(), watchdogCommand(),
			demoCommand(), demoHelperCommand(), helpCommand(), versionCommand(), completionCommand(),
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
	if c.Bool("json") {
		return c.Set("output", "json")
	}
	if output := c.String("output"); output != "table" && output != "json" {
		return usageErrorf(c, "--output %q: use table or json", output)
	}
	return nil
}

// exitInterrupted is the exit code of a command that was ended by a signal. It matches the shell's
// code for SIGINT.
const exitInterrupted = 130

// exitCodes is the only mapping from error classes to exit codes.
var exitCodes = map[api.Code]int{
	api.Failed:      1,
	api.Usage:       2,
	api.NotFound:    3,
	api.Conflict:    4,
	api.Unreachable: 5,
	api.Unsafe:      6,
}

// reportError prints err and returns the exit code. An unknown error class, such as one from a
// newer agent, counts as a general failure.
func reportError(err error, stderr io.Writer) int {
	if err == nil {
		return 0
	}
	if errors.Is(err, context.Canceled) {
		return exitInterrupted
	}
	if status, ok := errors.AsType[programExit](err); ok {
		return status.code()
	}
	e := classifyError(err)
	message := e.Message
	if message == "" {
		message = "the command failed, and the agent gave no reason"
	}
	if !strings.HasPrefix(message, "vmctl ") && !strings.HasPrefix(message, "vmctl:") { // usage errors already start with the command's name
		message = "vmctl: " + message
	}
	stderr = sanitizeOutput(stderr)
	fmt.Fprintln(stderr, redact.Text(message))
	if e.Hint != "" {
		fmt.Fprintf(stderr, "  %s\n", redact.Text(e.Hint))
	}
	if e.Cause == api.CauseCancelled {
		return exitInterrupted
	}
	if code, known := exitCodes[e.Code]; known {
		return code
	}
	return exitCodes[api.Failed]
}

// classifyError returns a copy of err as an API error. An invalid spec is a usage error.
func classifyError(err error) api.Error {
	if errors.Is(err, specs.ErrBadSpec) {
		return api.Error{Code: api.Usage, Message: err.Error()}
	}
	return *api.AsError(err)
}

// redactArgSecrets removes the secrets given on the command line from err. An error message may
// quote any argument, especially a misplaced one.
func redactArgSecrets(err error, args []string) error {
	_, isProgramExit := errors.AsType[programExit](err)
	if err == nil || isProgramExit || errors.Is(err, context.Canceled) {
		return err
	}
	e, secrets := classifyError(err), secretsIn(args)
	e.Message, e.Hint = redact.KnownSecrets(e.Message, secrets), redact.KnownSecrets(e.Hint, secrets)
	return &e
}

// secretsIn returns the values of --password and --token, and the passwords of URLs.
func secretsIn(args []string) (secrets []string) {
	for i, arg := range args {
		name, value, joined := strings.Cut(arg, "=")
		if flag := strings.TrimLeft(name, "-"); flag != name && (flag == "password" || flag == "token") {
			if !joined && i+1 < len(args) {
				value = args[i+1]
			}
			if len(value) >= minSecretLength {
				secrets = append(secrets, value)
			}
		}
		if _, rest, ok := strings.Cut(arg, "://"); ok && strings.Contains(rest, "@") {
			if _, password, ok := strings.Cut(rest[:strings.LastIndex(rest, "@")], ":"); ok && strings.ContainsAny(password, ", \t") {
				// redact.Text masks most passwords in URLs, but not one that contains a comma or
				// white space. vmctl splits option lists at commas, so an error may quote only a
				// part of such a password. Mask each part too.
				secrets = append(secrets, password)
				secrets = append(secrets, strings.Split(password, ",")...)
			}
		}
	}
	return secrets
}

// minSecretLength is the length of the shortest password or token that is masked in error messages.
// If the password "web" were masked, the name of a guest called "web" would be masked too, which
// would reveal the password.
const minSecretLength = 6
