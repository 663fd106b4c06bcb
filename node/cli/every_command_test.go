package cli

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// clientCommands are the top-level commands that act only through the agent, apart from the agentlessCommands below them.
// Any other command, and so any new one, may act on this machine, and never gets a command line that it could accept.
var clientCommands = strings.Fields(`node cluster witness vm snapshot backup dr export import image pool device apply
	migrate ha ft upgrade events report status job top balance console remote selftest`)

// harmlessFlags lists the other commands that get surplus arguments. Should one of them overlook those, it fails on
// its flags, on its empty input, or on the missing directory that its arguments name.
var harmlessFlags = map[string]string{
	"node run":      "--config missing/file --state-dir /dev/null/state --runtime-dir /dev/null/run",
	"witness run":   "--state-dir /dev/null/state --listen invalid",
	"witness token": "--state-dir /dev/null/state",
	"doctor":        "--config missing/file",
	"demo":          "",
	"support":       "",
	"guard":         "",
	"sender":        "",
	"watchdog":      "",
}

// TestEveryCommandChecksItsArguments calls the commands and groups with no, unknown and surplus arguments.
func TestEveryCommandChecksItsArguments(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	for _, variable := range []string{"HOME", "XDG_CONFIG_HOME", "PATH"} {
		t.Setenv(variable, dir)
	}
	agent := startFakeAgent(t, api.Errorf(api.NotFound, "the agent has no such thing"))
	agent.status = http.StatusNotFound

	var walk func(parent string, commands []*cli.Command)
	walk = func(parent string, commands []*cli.Command) {
		for _, command := range commands {
			path := strings.TrimSpace(parent + " " + command.Name)
			t.Run(path, func(t *testing.T) { checkArguments(t, path, command) })
			walk(path, command.Subcommands)
		}
	}
	walk("", newApp(nil, nil, nil).Commands)
	expectUsageError(t, "unknown", "unknown command")
}

func checkArguments(t *testing.T, path string, command *cli.Command) {
	surplus := strings.Repeat(" missing/file", 5)
	expectUsageError(t, path+" --unknown", "unknown flag")

	flags, isHarmless := harmlessFlags[path]
	if isHarmless {
		expectUsageError(t, path+" "+flags+surplus, "too many arguments")
	}

	topLevel, _, _ := strings.Cut(path, " ")
	if !slices.Contains(clientCommands, topLevel) || slices.Contains(agentlessCommands, path) {
		return
	}

	isGroup := len(command.Subcommands) > 0
	needsArgument := command.ArgsUsage != "" && !strings.HasPrefix(command.ArgsUsage, "[")
	switch {
	case isGroup && path != "balance": // which is also a command
		expectUsageError(t, path, "a command is missing")
	case needsArgument:
		expectUsageError(t, path, "")
	case path == "remote ls" || path == "console openapi": // which need no agent
		code, _, stderr := run("", strings.Fields(path)...)
		if code != 0 {
			t.Errorf("exit code %d: %s", code, stderr)
		}
	default:
		expectFailure(t, path)
	}

	switch {
	case isGroup:
		expectUsageError(t, path+" unknown", "unknown command")
	case command.ArgsUsage == "":
		expectUsageError(t, path+" unknown", "")
	default:
		expectFailure(t, path+" unknown")
	}

	takesAnyNumber := strings.HasSuffix(command.ArgsUsage, "...") || strings.HasSuffix(command.ArgsUsage, "COMMAND]")
	if takesAnyNumber {
		expectFailure(t, path+surplus)
	} else {
		expectUsageError(t, path+surplus, "")
	}
}

func expectUsageError(t *testing.T, line, want string) {
	t.Helper()
	code, stdout, stderr := run("", strings.Fields(line)...)
	if code != exitCodes[api.Usage] || stdout != "" || !strings.HasPrefix(stderr, "vmctl") || !strings.Contains(stderr, want) {
		t.Errorf("vmctl %s: exit code %d, output %q, message %q; want a usage error with %q", line, code, stdout, stderr, want)
	}
}

func expectFailure(t *testing.T, line string) {
	t.Helper()
	code, _, stderr := run("", strings.Fields(line)...)
	if code == 0 || !strings.Contains(stderr, "vmctl") {
		t.Errorf("vmctl %s: exit code %d, message %q; want a failure with its reason", line, code, stderr)
	}
}
