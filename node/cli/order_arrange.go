package cli

import (
	"slices"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// completionFlag is the last argument that a shell passes to request completions.
const completion = "--generate-bash-completion"

// reorderArgs rewrites a command line into the order that the parser requires, so that users can
// put flags before or after the arguments. The result has the global flags first, then the command
// and its flags, then the arguments. Everything after "--" is an argument. A repeated single-value
// command flag is an error, because the intended value is ambiguous.
func Arrange(app *cli.App, args []string) ([]string, error) {
	if len(args) == 0 || args[len(args)-1] == completion {
		return args, nil
	}
	words := sorter{global: app.Flags, command: app.Flags, out: args[:1:1]}
	rest, commands := args[1:], app.Commands
	for len(rest) > 0 && rest[0] != "--" {
		if strings.HasPrefix(rest[0], "-") && len(rest[0]) > 1 {
			if rest = words.flag(rest); rest == nil {
				return words.broken, nil
			}
			continue
		}
		command := find(commands, rest[0])
		switch {
		case command != nil && len(words.arguments) == 0:
			words.names, words.path = append(words.names, rest[0]), append(words.path, rest[0])
			words.command, commands = command.Flags, command.Subcommands
		default:
			words.arguments, commands = append(words.arguments, rest[0]), nil
		}
		rest = rest[1:]
	}
	if len(rest) > 0 {
		words.arguments = append(words.arguments, rest[1:]...)
	}
	return words.arranged(), words.once()
}

// argSorter groups the elements of a command line by kind.
type sorter struct {
	global, command []cli.Flag // flags that are valid at the current position

	out       []string // program name and global flags
	names     []string // command names and their flags
	path      []string // command names only
	arguments []string
	broken    []string // command line to parse if a flag has no value
	given     []string // primary names of the single-value command flags seen
}

// checkDuplicates fails if a command flag was given twice. Global flags may be repeated, so that a
// typed flag can override one in a shell alias.
func (s *sorter) once() error {
	for i, flag := range s.given {
		if slices.Contains(s.given[:i], flag) {
			command := strings.Join(append([]string{"vmctl"}, s.path...), " ")
			return api.Errorf(api.Usage, "%s: --%s is given twice", command, flag).WithHint("Give it once. See `%s --help`.", command)
		}
	}
	return nil
}

// consumeFlag consumes the flag at the start of args and returns the remaining args. It returns nil
// if the flag's value is missing, because reordering would then turn an argument into the value.
func (s *sorter) flag(words []string) []string {
	target, length := &s.names, 1 // unknown flags, --help and --version are left to the parser
	if flag := FindFlag(s.command, words[0]); flag != nil {
		length = flagLength(flag, words[0])
		if list, ok := flag.(cli.DocGenerationSliceFlag); !(ok && list.IsSliceFlag()) && len(s.names) > 0 {
			s.given = append(s.given, flag.Names()[0])
		}
	} else if flag := FindFlag(s.global, words[0]); flag != nil {
		target, length = &s.out, flagLength(flag, words[0])
	}
	if len(s.names) == 0 {
		target = &s.out
	}
	if length > len(words) {
		if s.broken = append(s.out, words[0]); target == &s.names {
			s.broken = append(append(s.out, s.names...), words[0])
		}
		return nil
	}
	*target = append(*target, words[:length]...)
	if flag := FindFlag(append(s.command[:len(s.command):len(s.command)], s.global...), words[0]); flag != nil {
		rewrite((*target)[len(*target)-length:], flag)
	}
	return words[length:]
}

// normalizeFlagValue rewrites a duration, percentage or boolean in place, into the syntax that the
// parser accepts. It leaves invalid values unchanged, so that the parser reports them with the
// flag's name.
func rewrite(words []string, flag cli.Flag) {
	last := len(words) - 1
	name, value, joined := strings.Cut(words[last], "=")
	if last > 0 {
		name, value, joined = "", words[last], false
	}
	var plain string
	switch flag := flag.(type) {
	case *cli.DurationFlag:
		span, err := parse.Duration(value)
		if err != nil {
			return
		}
		plain = span.String()
	case *cli.Float64Flag: // a percentage or a number of seconds
		if strings.Contains(flag.Usage, "`PERCENT`") {
			plain = strings.TrimSuffix(value, "%")
			break
		}
		span, err := parse.Duration(value)
		if err != nil {
			return
		}
		plain = strconv.FormatFloat(span.Seconds(), 'g', -1, 64)
	case *cli.BoolFlag:
		on, err := parse.Switch(value)
		if err != nil || !joined {
			return
		}
		plain = strconv.FormatBool(on)
	default:
		return
	}
	if joined {
		plain = name + "=" + plain
	}
	words[last] = plain
}

func (s *sorter) arranged() []string {
	out := append(s.out, s.names...)
	if slices.ContainsFunc(s.arguments, func(a string) bool { return strings.HasPrefix(a, "-") }) {
		out = append(out, "--")
	}
	return append(out, s.arguments...)
}

// findFlag returns the flag that arg names, or nil.
func FindFlag(flags []cli.Flag, word string) cli.Flag {
	name, _, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
	for _, flag := range flags {
		if slices.Contains(flag.Names(), name) {
			return flag
		}
	}
	return nil
}

// flagLength returns the number of command-line elements that a flag occupies, including its value.
func flagLength(flag cli.Flag, word string) int {
	if _, isBool := flag.(*cli.BoolFlag); isBool || strings.Contains(word, "=") {
		return 1
	}
	return 2
}

func find(commands []*cli.Command, name string) *cli.Command {
	for _, command := range commands {
		if command.HasName(name) {
			return command
		}
	}
	return nil
}
