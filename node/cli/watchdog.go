package cli

import (
	"github.com/urfave/cli/v2"

	"vmctl/ha"
	"vmctl/vm/watchdog"
)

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
