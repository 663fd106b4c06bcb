package cli

import (
	"slices"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// completion is the last word that a shell adds to ask for what may follow.
const completion = "--generate-bash-completion"

// Arrange puts flags where the parser wants them, so that they may stand
// before or after the arguments: the program's own first, then those of the
// command that args name, then its arguments. Behind "--" everything is an
// argument. A command's flag that is given twice is refused: which of the two was
// meant is not known.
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

// sorter collects the words of a command line by what they are.
type sorter struct {
	global, command []cli.Flag // that are known where we are

	out       []string // the program and its flags
	names     []string // commands and their flags
	path      []string // commands
	arguments []string
	broken    []string // what to parse if a flag lacks its value
	given     []string // the command's flags that take one value, by their first names
}

// once refuses a command line that gives a flag twice. The program's own may be:
// one in an alias gives way to one that is typed.
func (s *sorter) once() error {
	for i, flag := range s.given {
		if slices.Contains(s.given[:i], flag) {
			command := strings.Join(append([]string{"vmctl"}, s.path...), " ")
			return api.Errorf(api.Usage, "%s: --%s is given twice", command, flag).WithHint("Give it once. See `%s --help`.", command)
		}
	}
	return nil
}

// flag takes the flag that words begin with and returns what follows, nil if
// its value is missing: an argument must not be taken for it.
func (s *sorter) flag(words []string) []string {
	target, length := &s.names, 1 // unknown, help or version: the parser says what is wrong with it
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

// rewrite has a time or a switch, which people write in several ways, say what the parser
// reads. What is neither is left to it: it names the flag.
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
	case *cli.Float64Flag: // a percentage, or seconds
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

// FindFlag finds the one that a word gives; nil: there is none.
func FindFlag(flags []cli.Flag, word string) cli.Flag {
	name, _, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
	for _, flag := range flags {
		if slices.Contains(flag.Names(), name) {
			return flag
		}
	}
	return nil
}

// flagLength is how many words a flag takes.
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
