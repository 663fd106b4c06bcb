package exports

import (
	"github.com/urfave/cli/v2"

	"vmctl/node/cli/talk"
	"vmctl/vm/foreign/physical"
)

// Sender answers `vmctl import ssh://...` on the machine that is copied.
func Sender() *cli.Command {
	return &cli.Command{
		Name: "sender", Hidden: true,
		Action: func(c *cli.Context) error {
			if _, err := talk.Arguments(c); err != nil {
				return err
			}
			return new(physical.Sender).Serve(c.App.Reader, c.App.Writer)
		},
	}
}
