package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/vm/guard"
)

// guardCommand returns the hidden command that runs the guard, QEMU's parent process. Only the
// agent starts it.
func guardCommand() *cli.Command {
	return &cli.Command{
		Name: "guard", Hidden: true, ArgsUsage: "CONFIG",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "CONFIG")
			if err != nil {
				return err
			}
			return guard.Main(c.Context, args[0], logger(c))
		},
	}
}
