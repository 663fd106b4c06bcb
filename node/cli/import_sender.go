package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/vm/convert"
)

// senderCommand returns the hidden command that serves `vmctl import ssh://...` on the source
// machine.
func senderCommand() *cli.Command {
	return &cli.Command{
		Name: "sender", Hidden: true,
		Action: func(c *cli.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			return new(convert.P2VServer).Serve(c.App.Reader, c.App.Writer)
		},
	}
}
