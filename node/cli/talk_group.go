package cli

import (
	"strings"

	"github.com/urfave/cli/v2"
)

// Group is a command that only holds others.
func Group(name, usage string, commands ...*cli.Command) *cli.Command {
	return &cli.Command{Name: name, Usage: usage, Subcommands: commands, Action: Unknown}
}

// Alike has commands, and all below them, take a wrong word in the same way.
func Alike(commands []*cli.Command) []*cli.Command {
	for _, command := range commands {
		command.OnUsageError = UsageError
		// A guest may be called help. Where no word can follow, as in `vmctl status help`, it asks for help.
		command.HideHelpCommand = command.ArgsUsage != "" || len(command.Subcommands) > 0 || command.Hidden
		Alike(command.Subcommands)
	}
	return commands
}

// UsageError says what the parser found, in our words.
func UsageError(c *cli.Context, err error, _ bool) error {
	text := strings.Replace(err.Error(), " for -", " for flag -", 1) // of a switch
	if name, ok := strings.CutPrefix(text, "flag provided but not defined: -"); ok {
		return Wrong(c, "unknown flag %s%s", strings.Repeat("-", min(2, len(name)))+name, Flag(c, name))
	}
	if name, ok := strings.CutPrefix(text, "flag needs an argument: -"); ok {
		return Wrong(c, "--%s needs a value", name)
	}
	return Wrong(c, "%s%s", strings.TrimSuffix(strings.Replace(text, " for flag -", " for flag --", 1), ": parse error"), wanted(c, text))
}

// wanted says what the flag of a value that cannot be read takes.
func wanted(c *cli.Context, text string) string {
	_, name, _ := strings.Cut(text, " for flag -")
	name, _, _ = strings.Cut(name, ":")
	if name == "-cpus" || name == "cpus" {
		return ": give a number; the model is --cpu"
	}
	if strings.TrimPrefix(name, "-") == "max-slowdown" {
		return ": give a percentage, such as 10%"
	}
	if strings.TrimPrefix(name, "-") == "cpu-limit" {
		return ": give a number of processors, such as 0.5"
	}
	switch FindFlag(c.Command.Flags, name).(type) {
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

// Unknown is what a group does without one of its commands.
func Unknown(c *cli.Context) error {
	if c.Args().Present() {
		return Wrong(c, "unknown command %q%s", c.Args().First(), MeantCommand(c, c.Args().First()))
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
	return Wrong(c, "a command is missing; use one of: %s", strings.Join(names, ", "))
}
