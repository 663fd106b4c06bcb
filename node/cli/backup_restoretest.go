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
		Name: "test", Usage: "test a backup by booting it without a network", ArgsUsage: "VM",
		Description: "The backup is restored as a temporary guest on this node and booted. The test passes when the\nguest agent responds or " +
			"\"login:\" appears on the serial console; the temporary guest is then\n" +
			"removed. The original guest is not affected.\n" +
			"\n" +
			"The exit code is 1 if the test fails. " +
			"vmctl runs this test automatically once a week if the\n" +
			"node has the capacity.\n" +
			"\n" +
			"Example:\n   vmctl backup test till --console 'till is ready'",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "id", Usage: "ID of the `BACKUP`, as listed by `vmctl backup ls`; default: the newest"},
			&cli.StringFlag{Name: "from", Usage: "search only this backup `TARGET`"},
			originFlag(),
			&cli.StringFlag{Name: "console", Usage: "`TEXT` that the guest prints on its serial console once it is up", DefaultText: "login:"},
			&cli.DurationFlag{Name: "timeout", Usage: "fail if the guest is not up within `TIME`, such as 5m", Value: 10 * time.Minute},
			forceFlag("skip the free memory and free space checks"),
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
	subject := fmt.Sprintf("backup %s of %s (%s)", shortID(work.Trial.ID), work.VM, work.Trial.Made.Local().Format(time.DateTime))
	if err := printResult(c, work.Trial, func(w *tabwriter.Writer) {
		if work.Trial.Failed == "" {
			fmt.Fprintf(w, "%s works: the guest responded %s after it was started\n", subject, formatSeconds(work.Trial.Seconds))
		}
	}); err != nil {
		return err
	}
	if work.Trial.Failed != "" {
		return api.Errorf(api.Failed, "%s does not work: %s", subject, work.Trial.Failed)
	}
	return nil
}
