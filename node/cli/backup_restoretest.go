package cli

import (
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func backupTestCommand() *cli.Command {
	return &cli.Command{
		Name: "test", Usage: "start a backup without a network, to see whether it works", ArgsUsage: "VM",
		Description: "It is made a guest of its own on this node, boots, and is removed when it has said that it is up: its guest agent\n" +
			"answers, or there is \"login:\" on its serial console. The guest itself is not touched. The exit code is 1 if the backup\n" +
			"does not work. Once a week vmctl does this by itself, where there is room.\n\n" +
			"Example:\n   vmctl backup test till --console 'till is ready'",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "id", Usage: "the `BACKUP`, as `vmctl backup ls` shows it; default: the newest"},
			&cli.StringFlag{Name: "from", Usage: "look only in this `PLACE`"},
			originFlag(),
			&cli.StringFlag{Name: "console", Usage: "the `TEXT` that the guest writes on its serial console when it is up", DefaultText: "login:"},
			&cli.DurationFlag{Name: "timeout", Usage: "the `TIME` that it has for that, such as 5m", Value: 10 * time.Minute},
			&cli.BoolFlag{Name: "force", Usage: "skip the checks of memory and disk space", DisableDefaultText: true},
		},
		Action: backupTest,
	}
}

func backupTest(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err != nil {
		return err
	}
	timeout, err := nonNegativeDuration(c, "timeout")
	if err != nil {
		return err
	}
	onProgress, done := backupProgress(c)
	work, err := backupClient(c).Test(c.Context, args[0], api.BackupTestOptions{
		ID: c.String("id"), Place: c.String("from"), Origin: c.String("origin"), Console: c.String("console"), TimeoutSeconds: timeout.Seconds(), Force: c.Bool("force"),
	}, onProgress)
	done()
	if err != nil {
		return err
	}
	subject := fmt.Sprintf("backup %s of %s, of %s", shortID(work.Trial.ID), work.VM, work.Trial.Made.Local().Format(time.DateTime))
	if err := printResult(c, work.Trial, func(w *tabwriter.Writer) {
		if work.Trial.Failed == "" {
			fmt.Fprintf(w, "%s works: it answered %s after its start\n", subject, formatSeconds(work.Trial.Seconds))
		}
	}); err != nil {
		return err
	}
	if work.Trial.Failed != "" {
		return api.Errorf(api.Failed, "%s does not work: %s", subject, work.Trial.Failed)
	}
	return nil
}
