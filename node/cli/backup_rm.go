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
		Name: "rm", Usage: "remove a backup; other backups are not affected", ArgsUsage: "VM BACKUP",
		Description: "BACKUP is an ID from `vmctl backup ls`. The next `vmctl backup prune` frees the space.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "from", Usage: "remove from `TARGET`; needed if several targets have the backup"},
			forceFlag("remove the backup even if it is the guest's last good one"),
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
		fmt.Fprintf(w, "backup %s of %s (%s) removed from %s\n", shortID(removed.ID), removed.VM, removed.Time.Local().Format(time.DateTime), removed.Place)
	})
}
