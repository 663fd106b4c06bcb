package cli

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// exactArgs returns the command's arguments. It fails unless there is exactly one non-empty
// argument for each of names.
func exactArgs(c *cli.Context, names ...string) ([]string, error) {
	given := c.Args().Slice()
	switch {
	case len(given) > len(names) && c.IsSet("password"): // do not quote the arguments: they may be part of the password
		return nil, usageErrorf(c, "too many arguments: put a password that contains spaces in quotes")
	case len(given) > len(names):
		return nil, usageErrorf(c, "too many arguments: %q%s", given[len(names):], suggestBoolSyntax(c, given[len(names)]))
	case len(given) < len(names):
		missing := names[len(given):]
		return nil, usageErrorf(c, "%s %s missing", strings.Join(missing, " and "), ifElse(len(missing) == 1, "is", "are"))
	}
	for i, argument := range given {
		if argument == "" {
			return nil, usageErrorf(c, "%s is empty", names[i])
		}
	}
	return given, nil
}

// optionalArg returns the command's only argument, or "" if there is none.
func optionalArg(c *cli.Context, name string) (string, error) {
	if !c.Args().Present() {
		return "", nil
	}
	if _, err := exactArgs(c, name); err != nil {
		return "", err
	}
	return c.Args().First(), nil
}

// forceFlag returns a --force flag.
func forceFlag(usage string) cli.Flag {
	return &cli.BoolFlag{Name: "force", Usage: usage, DisableDefaultText: true}
}

// checksumFlag returns the --checksum flag of a command that can download a file.
func checksumFlag(download string) cli.Flag {
	return &cli.StringFlag{Name: "checksum", Usage: "checksum `SUM` of " + download + ": sha256:... or sha512:...", DefaultText: "the one published next to it"}
}

// rejectEmpty fails if one of the flags was given an empty value.
func rejectEmpty(c *cli.Context, flags ...string) error {
	for _, flag := range flags {
		if c.IsSet(flag) && c.String(flag) == "" {
			return usageErrorf(c, "--%s is empty; leave the flag out for the default", flag)
		}
	}
	return nil
}

// requiredFlag returns the value of a mandatory flag, or a usage error if the flag is missing or
// empty.
func requiredFlag(c *cli.Context, flag string) (string, error) {
	value := c.String(flag)
	if value == "" {
		return "", usageErrorf(c, "--%s is missing", flag)
	}
	return value, nil
}

// nonNegativeDuration returns the value of a duration flag, or a usage error if the value is
// negative.
func nonNegativeDuration(c *cli.Context, flag string) (time.Duration, error) {
	value := c.Duration(flag)
	if value < 0 {
		return 0, usageErrorf(c, "--%s %s is below zero", flag, value)
	}
	return value, nil
}

// usageErrorf returns a usage error for the current command, with a hint that points to its help.
func usageErrorf(c *cli.Context, format string, args ...any) error {
	return api.Errorf(api.Usage, c.Command.HelpName+": "+format, args...).WithHint("See `%s --help`.", c.Command.HelpName)
}

// completionFlag is the last argument that a shell passes to request completions.
const completionFlag = "--generate-bash-completion"

// reorderArgs rewrites a command line into the order that the parser requires, so that users can
// put flags before or after the arguments. The result has the global flags first, then the command
// and its flags, then the arguments. Everything after "--" is an argument. A repeated single-value
// command flag is an error, because the intended value is ambiguous.
func reorderArgs(app *cli.App, args []string) ([]string, error) {
	if len(args) == 0 || args[len(args)-1] == completionFlag {
		return args, nil
	}
	s := argSorter{global: app.Flags, command: app.Flags, out: args[:1:1], lists: map[string][]string{}}
	rest, commands := slices.Clone(args[1:]), app.Commands
	for len(rest) > 0 && rest[0] != "--" {
		if strings.HasPrefix(rest[0], "-") && len(rest[0]) > 1 {
			if rest = s.consumeFlag(rest); rest == nil {
				return s.incomplete, nil
			}
			continue
		}
		command := findCommand(commands, rest[0])
		switch {
		case command != nil && len(s.arguments) == 0:
			s.names, s.path = append(s.names, rest[0]), append(s.path, rest[0])
			s.command, commands = command.Flags, command.Subcommands
		default:
			s.arguments, commands = append(s.arguments, s.canonicalArgument(rest[0])), nil
		}
		rest = rest[1:]
	}
	if len(rest) > 0 {
		s.arguments = append(s.arguments, rest[1:]...)
	}
	return s.result(), cmp.Or(s.checkDuplicates(), s.badValue)
}

// argSorter groups the elements of a command line by kind.
type argSorter struct {
	global, command []cli.Flag // flags that are valid at the current position

	out        []string // program name and global flags
	names      []string // command names and their flags
	path       []string // command names only
	arguments  []string
	incomplete []string            // set if the last flag lacks its value: a command line that makes the parser report this error
	seenFlags  []string            // primary names of the single-value command flags seen
	lists      map[string][]string // the values of commaListFlags so far
	badValue   error
}

// checkDuplicates fails if a command flag was given twice. Global flags may be repeated, so that a
// typed flag can override one in a shell alias. --remote may not, because it reads like a list of sites.
func (s *argSorter) checkDuplicates() error {
	for i, flag := range s.seenFlags {
		if slices.Contains(s.seenFlags[:i], flag) {
			command := strings.Join(append([]string{"vmctl"}, s.path...), " ")
			return api.Errorf(api.Usage, "%s: --%s is given twice", command, flag).WithHint("Give it once. See `%s --help`.", command)
		}
	}
	return nil
}

// consumeFlag takes the first flag and its value from args, and returns the remaining args. It
// returns nil if the value is missing. The caller must then stop, because reordering would put a
// positional argument where the parser expects that value.
func (s *argSorter) consumeFlag(args []string) []string {
	target, length := &s.names, 1 // unknown flags, --help and --version are left to the parser
	if flag := findFlag(s.command, args[0]); flag != nil {
		length = flagLength(flag, args[0])
		if !isSliceFlag(flag) && !slices.Contains(commaListFlags, flag.Names()[0]) && len(s.names) > 0 {
			s.seenFlags = append(s.seenFlags, flag.Names()[0])
		}
	} else if flag := findFlag(s.global, args[0]); flag != nil {
		target, length = &s.out, flagLength(flag, args[0])
	}
	if flag := findFlag(s.global, args[0]); flag != nil && flag.Names()[0] == "remote" {
		s.seenFlags = append(s.seenFlags, "remote")
	}
	if len(s.names) == 0 {
		target = &s.out
	}
	if length > len(args) {
		if s.incomplete = append(s.out, args[0]); target == &s.names {
			s.incomplete = append(append(s.out, s.names...), args[0])
		}
		return nil
	}
	words := args[:length]
	if flag := findFlag(append(s.command[:len(s.command):len(s.command)], s.global...), args[0]); flag != nil {
		var err error
		words, err = s.canonicalFlag(flag, words)
		if err != nil && s.badValue == nil {
			command := strings.Join(append([]string{"vmctl"}, s.path...), " ")
			s.badValue = api.Errorf(api.Usage, "%s: --%s: %v", command, flag.Names()[0], err).WithHint("See `%s --help`.", command)
		}
	}
	*target = append(*target, words...)
	return args[length:]
}

// normalizeFlagValue rewrites a number, duration, percentage or boolean into the syntax that the parser accepts. It
// leaves it to the parser to report an invalid value, unless the parser would accept it, as it does 0x10 and NaN.
func normalizeFlagValue(args []string, flag cli.Flag) error {
	last := len(args) - 1
	name, value, joined := strings.Cut(args[last], "=")
	if last > 0 {
		name, value, joined = "", args[last], false
	}
	var normalized string
	switch flag := flag.(type) {
	case *cli.DurationFlag:
		duration, err := parse.Duration(value)
		if err != nil {
			return nil
		}
		normalized = duration.String()
	case *cli.IntFlag, *cli.IntSliceFlag, *cli.Uint64Flag:
		n, err := parse.Integer(value)
		if _, parserErr := strconv.ParseInt(strings.TrimSpace(value), 0, 64); err != nil {
			return unlessParserRefuses(err, parserErr)
		}
		normalized = strconv.FormatInt(n, 10)
	case *cli.Float64Flag:
		n, err := parseFloatFlag(flag, value)
		if _, parserErr := strconv.ParseFloat(value, 64); err != nil {
			return unlessParserRefuses(err, parserErr)
		}
		normalized = strconv.FormatFloat(n, 'g', -1, 64)
	case *cli.BoolFlag:
		on, err := parse.Bool(value)
		if err != nil || !joined {
			return nil
		}
		normalized = strconv.FormatBool(on)
	default:
		return nil
	}
	if joined {
		normalized = name + "=" + normalized
	}
	args[last] = normalized
	return nil
}

func unlessParserRefuses(err, parserErr error) error {
	if parserErr != nil {
		return nil
	}
	return err
}

// parseFloatFlag reads a value as what the flag's help calls it: a percentage, a number, or else a time.
func parseFloatFlag(flag *cli.Float64Flag, value string) (float64, error) {
	switch {
	case strings.Contains(flag.Usage, "`PERCENT`"):
		return parse.Number(strings.TrimSuffix(value, "%"))
	case strings.Contains(flag.Usage, "`NUMBER`"):
		return parse.Number(value)
	}
	duration, err := parse.Duration(value)
	return duration.Seconds(), err
}

func (s *argSorter) result() []string {
	out := append(s.out, s.names...)
	if slices.ContainsFunc(s.arguments, func(a string) bool { return strings.HasPrefix(a, "-") }) {
		out = append(out, "--")
	}
	return append(out, s.arguments...)
}

// findFlag returns the flag that arg names, or nil.
func findFlag(flags []cli.Flag, arg string) cli.Flag {
	name, _, _ := strings.Cut(strings.TrimLeft(arg, "-"), "=")
	for _, flag := range flags {
		if slices.Contains(flag.Names(), name) {
			return flag
		}
	}
	return nil
}

// flagLength returns the number of command-line elements that a flag occupies, including its value.
func flagLength(flag cli.Flag, arg string) int {
	if _, isBool := flag.(*cli.BoolFlag); isBool || strings.Contains(arg, "=") {
		return 1
	}
	return 2
}

func findCommand(commands []*cli.Command, name string) *cli.Command {
	for _, command := range commands {
		if command.HasName(name) {
			return command
		}
	}
	return nil
}
