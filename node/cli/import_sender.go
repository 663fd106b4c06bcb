package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/vm/convert"
)

// senderCommand returns the hidden command that `vmctl import ssh://...` runs on the machine being
// imported, to read that machine's disks.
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
