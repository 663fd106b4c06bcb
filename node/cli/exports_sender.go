package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/vm/convert"
)

// senderCommand returns the hidden command that serves `vmctl import ssh://...` on the source
// machine.
func Sender() *cli.Command {
	return &cli.Command{
		Name: "sender", Hidden: true,
		Action: func(c *cli.Context) error {
			if _, err := Arguments(c); err != nil {
				return err
			}
			return new(convert.Sender).Serve(c.App.Reader, c.App.Writer)
		},
	}
}
