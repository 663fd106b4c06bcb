package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/ha"
	"vmctl/vm/convert"
	"vmctl/vm/guard"
	"vmctl/vm/watchdog"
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

// watchdogCommand returns the hidden command that feeds the host's watchdog. Only the agent starts
// it.
func watchdogCommand() *cli.Command {
	return &cli.Command{
		Name: "watchdog", Hidden: true, ArgsUsage: "DEVICE SOCKET",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "DEVICE", "SOCKET")
			if err != nil {
				return err
			}
			return watchdog.RunDaemon(c.Context, watchdog.DaemonConfig{
				Device: args[0], Socket: args[1], GuestStopTimeout: ha.DefaultLeaseTiming().MaxGuestStopTime, Open: watchdog.OpenAndArm, Log: logger(c),
			})
		},
	}
}
