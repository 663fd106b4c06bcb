package cli

import (
	"strings"

	"github.com/urfave/cli/v2"
)

// commandGroup returns a command that only contains subcommands.
func commandGroup(name, usage string, commands ...*cli.Command) *cli.Command {
	return &cli.Command{Name: name, Usage: usage, Subcommands: commands, Action: unknownCommand}
}

// setUsageHandlers gives the commands and all their subcommands the same handling of usage errors,
// completion and "help".
func setUsageHandlers(commands []*cli.Command) []*cli.Command {
	for _, command := range commands {
		command.OnUsageError = onUsageError
		// A guest may be named "help", so "help" is a command only where no argument can follow, as
		// in `vmctl status help`.
		command.HideHelpCommand = command.ArgsUsage != "" || len(command.Subcommands) > 0 || command.Hidden
		setUsageHandlers(command.Subcommands)
	}
	return commands
}

// onUsageError rewrites an error from the flag parser in vmctl's style.
func onUsageError(c *cli.Context, err error, _ bool) error {
	text := strings.Replace(err.Error(), " for -", " for flag -", 1) // the parser omits the word "flag" in errors about boolean flags
	if name, ok := strings.CutPrefix(text, "flag provided but not defined: -"); ok {
		return usageErrorf(c, "unknown flag %s%s", strings.Repeat("-", min(2, len(name)))+name, suggestFlag(c, name))
	}
	if name, ok := strings.CutPrefix(text, "flag needs an argument: -"); ok {
		return usageErrorf(c, "--%s needs a value", name)
	}
	return usageErrorf(c, "%s%s", strings.TrimSuffix(strings.Replace(text, " for flag -", " for flag --", 1), ": parse error"), expectedValueHint(c, text))
}

// expectedValueHint describes the value that a flag expects, given the parser's error text. The
// result is appended to the error message.
func expectedValueHint(c *cli.Context, text string) string {
	_, name, _ := strings.Cut(text, " for flag -")
	name, _, _ = strings.Cut(name, ":")
	if name == "-cpus" || name == "cpus" {
		return ": give a number; the model is --cpu"
	}
	if strings.TrimPrefix(name, "-") == "max-slowdown" {
		return ": give a percentage, such as 10%"
	}
	if strings.TrimPrefix(name, "-") == "cpu-limit" {
		return ": give a number of CPUs, such as 0.5"
	}
	switch findFlag(c.Command.Flags, name).(type) {
	case *cli.DurationFlag:
		return ": give a time such as 30s, 5m or 7d"
	case *cli.Float64Flag:
		return ": give a time such as 0.5, 500ms or 5m"
	case *cli.BoolFlag:
		return ": use true or false"
	case *cli.IntFlag, *cli.Uint64Flag:
		return ": give a number"
	}
	return ""
}

// unknownCommand is the action of a command group that is called without a valid subcommand. It
// returns a usage error, or prints the help for a bare `vmctl`.
func unknownCommand(c *cli.Context) error {
	if c.Args().Present() {
		return usageErrorf(c, "unknown command %q%s", c.Args().First(), suggestCommand(c, c.Args().First()))
	}
	if len(c.Lineage()) <= 1 || c.Command.Name == c.App.Name {
		return cli.ShowAppHelp(c)
	}
	var names []string
	for _, command := range c.Command.Subcommands {
		if !command.Hidden {
			names = append(names, command.Name)
		}
	}
	return usageErrorf(c, "a command is missing; use one of: %s", strings.Join(names, ", "))
}
