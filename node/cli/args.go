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
