package cli

import (
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// Arguments checks how many a command got and returns them.
func Arguments(c *cli.Context, names ...string) ([]string, error) {
	given := c.Args().Slice()
	switch {
	case len(given) > len(names) && c.IsSet("password"): // they may be the rest of it
		return nil, Wrong(c, "too many arguments: put a password that has spaces into quotes")
	case len(given) > len(names):
		return nil, Wrong(c, "too many arguments: %q%s", given[len(names):], Switch(c, given[len(names)]))
	case len(given) < len(names):
		missing := names[len(given):]
		return nil, Wrong(c, "%s %s missing", strings.Join(missing, " and "), YesNo(len(missing) == 1, "is", "are"))
	}
	for i, argument := range given {
		if argument == "" {
			return nil, Wrong(c, "%s is empty", names[i])
		}
	}
	return given, nil
}

// Required returns the value of a flag that must be given.
func Required(c *cli.Context, flag string) (string, error) {
	value := c.String(flag)
	if value == "" {
		return "", Wrong(c, "--%s is missing", flag)
	}
	return value, nil
}

// Span returns the value of a flag that is a time not below zero.
func Span(c *cli.Context, flag string) (time.Duration, error) {
	value := c.Duration(flag)
	if value < 0 {
		return 0, Wrong(c, "--%s %s is below zero", flag, value)
	}
	return value, nil
}

// Wrong is a wrong usage of the command of c.
func Wrong(c *cli.Context, format string, args ...any) error {
	return api.Errorf(api.Usage, c.Command.HelpName+": "+format, args...).WithHint("See `%s --help`.", c.Command.HelpName)
}
