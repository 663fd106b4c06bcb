package cli

import (
	"io"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmLogsCommand() *cli.Command {
	return &cli.Command{
		Name: "logs", Usage: "print the serial log of a guest", ArgsUsage: "NAME",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "follow", Aliases: []string{"f"}, Usage: "keep printing new output until Ctrl-C", DisableDefaultText: true},
			&cli.IntFlag{Name: "tail", Aliases: []string{"n"}, Usage: "begin with the last `NUMBER` lines", DefaultText: "the whole log"},
		},
		Action: vmLogs,
	}
}

func vmLogs(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	if c.Int("tail") < 0 {
		return usageErrorf(c, "--tail %d is below zero", c.Int("tail"))
	}
	lines := uint64(c.Int("tail"))
	follow := c.Bool("follow")

	var log io.ReadCloser
	if c.IsSet("tail") {
		log, err = agentClient(c).TailLogs(c.Context, args[0], lines, follow)
	} else {
		log, err = agentClient(c).Logs(c.Context, args[0], follow)
	}
	if err != nil {
		return err
	}
	defer log.Close()

	_, err = io.Copy(c.App.Writer, log)
	switch {
	case c.Context.Err() != nil:
		return nil
	case err != nil:
		return api.Errorf(api.Unreachable, "print the log of %s: %v", args[0], err)
	case follow:
		return api.Errorf(api.Unreachable, "follow the log of %s: the agent closed the connection", args[0])
	}
	return nil
}
