package cli

import (
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func backupRemoveCommand() *cli.Command {
	return &cli.Command{
		Name: "rm", Usage: "remove a backup; all others stay whole", ArgsUsage: "VM BACKUP",
		Description: "BACKUP is its ID, as `vmctl backup ls` shows it. Its space comes back with the next `vmctl backup prune`.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "from", Usage: "the `PLACE`, if several have it"},
			&cli.BoolFlag{Name: "force", Usage: "remove the last good backup of the guest, too", DisableDefaultText: true},
		},
		Action: backupRemove,
	}
}

func backupRemove(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "BACKUP")
	if err != nil {
		return err
	}
	removed, err := backupClient(c).Remove(c.Context, args[0], args[1], api.BackupRemoveOptions{Place: c.String("from"), Force: c.Bool("force")})
	if err != nil {
		return err
	}
	return printResult(c, removed, func(w *tabwriter.Writer) {
		if removed.VM == "" {
			fmt.Fprintf(w, "damaged record %s removed from %s\n", removed.ID, removed.Place)
			return
		}
		fmt.Fprintf(w, "backup %s of %s, of %s, removed from %s\n", shortID(removed.ID), removed.VM, removed.Time.Local().Format(time.DateTime), removed.Place)
	})
}
