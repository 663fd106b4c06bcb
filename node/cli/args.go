package cli

import (
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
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
