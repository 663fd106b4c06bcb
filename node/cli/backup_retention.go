package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
)

// retentionFlags returns the --keep-* flags, which set how many backups of a guest are retained.
func retentionFlags() (flags []cli.Flag) {
	for _, f := range [][2]string{
		{"last", "keep the last `N` backups of each guest"},
		{"hourly", "keep one backup per hour for the last `N` hours that have backups"},
		{"daily", "keep one backup per day for the last `N` days that have backups"},
		{"weekly", "keep one backup per week for the last `N` weeks that have backups"},
		{"monthly", "keep one backup per month for the last `N` months that have backups"},
		{"yearly", "keep one backup per year for the last `N` years that have backups"},
	} {
		flags = append(flags, &cli.IntFlag{Name: "keep-" + f[0], Usage: f[1], DefaultText: "0"})
	}
	return flags
}

// parseRetention returns keep with the counts that the flags name.
func parseRetention(c *cli.Context, keep api.BackupRetention) (api.BackupRetention, error) {
	for name, n := range map[string]*int{
		"last": &keep.Last, "hourly": &keep.Hourly, "daily": &keep.Daily, "weekly": &keep.Weekly, "monthly": &keep.Monthly, "yearly": &keep.Yearly,
	} {
		if c.IsSet("keep-" + name) {
			*n = c.Int("keep-" + name)
		}
		if *n < -1 {
			return keep, usageErrorf(c, "--keep-%s %d: use 0 or more, or -1 for all", name, *n)
		}
	}
	return keep, nil
}

// hasScheduleFlags reports whether the command sets a backup schedule instead of running a backup
// now.
func hasScheduleFlags(c *cli.Context) bool {
	for _, flag := range append(retentionFlags(), &cli.StringFlag{Name: "schedule"}) {
		if c.IsSet(flag.Names()[0]) {
			return true
		}
	}
	return false
}

func printScheduleTable(w *tabwriter.Writer, targets []api.BackupTarget) {
	headerPrinted := false
	for _, p := range targets {
		for _, plan := range p.Plans {
			if !headerPrinted {
				fmt.Fprintln(w, "\nTARGET\tVM\tSCHEDULE\tRETENTION\tNEXT RUN")
				headerPrinted = true
			}
			if plan.RemovedVM != "" {
				plan.VM = plan.RemovedVM + " (removed)"
			}
			next := "-"
			if runs := p.NextRuns[plan.Schedule]; len(runs) > 0 && plan.RemovedVM == "" {
				next = formatRuns(runs[:1])
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", p.Name, ifElse(plan.VM == "", "all others", plan.VM), plan.Schedule, backupconfig.RetentionText(plan.Keep), next)
		}
	}
}

func backupCheckCommand() *cli.Command {
	return &cli.Command{
		Name: "check", Usage: "check the integrity of the backups in a target", ArgsUsage: "TARGET",
		Description: "Damaged blocks are repaired from any intact copy. The exit code is 1 if a backup is\n" +
			"missing or cannot be fully restored. The TARGET dr:SITE means the recovery points of a site.\n" +
			"\n" +
			"A target with missing files is not pruned until the files are back or you use --accept-loss.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "read-data", Usage: "read all data and verify its checksums", DisableDefaultText: true},
			&cli.BoolFlag{
				Name: "accept-loss", Usage: "write off missing backups and packs; the next prune frees their data permanently", DisableDefaultText: true,
			},
		},
		Action: backupCheck,
	}
}

func backupCheck(c *cli.Context) error {
	args, err := exactArgs(c, "TARGET")
	if err != nil {
		return err
	}
	onProgress, done := backupProgress(c)
	work, err := backupClient(c).Check(c.Context, args[0], api.BackupCheckOptions{ReadData: c.Bool("read-data"), AcceptLoss: c.Bool("accept-loss")}, onProgress)
	done()
	if err != nil {
		return err
	}
	found := work.Check
	printWarnings(c, found.Warnings...)
	if err := printResult(c, found, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s in %s checked", pluralize(found.Backups, "backup"), work.Place)
		if found.ReadBytes > 0 {
			fmt.Fprintf(w, ", %s read", formatBytes(found.ReadBytes))
		}
		if found.Damaged > 0 {
			fmt.Fprintf(w, "; %s damaged, %d repaired", pluralize(found.Damaged, "block"), found.Healed)
		}
		if found.ReadOnly {
			fmt.Fprint(w, "; the target is read-only and was not changed")
		}
		fmt.Fprintln(w)
		for _, loss := range found.Accepted {
			fmt.Fprintf(w, "accepted: %s\n", tableCell(loss))
		}
	}); err != nil {
		return err
	}
	if found.Incomplete {
		return api.Errorf(api.Failed, "backup target %s is incomplete: %s", work.Place, strings.Join(found.Broken, "; ")).
			WithHint("If the target is still being copied, wait for the copy to finish. "+
				"If the files are permanently lost, run `vmctl backup check %s --accept-loss`.", work.Place)
	}
	if len(found.Broken) > 0 {
		return api.Errorf(api.Failed, "some backups in %s cannot be fully restored: %s", work.Place, strings.Join(found.Broken, "; ")).
			WithHint("Back up the guests again: data that they still have also repairs older backups. Check the target's disk or server.")
	}
	return nil
}

func backupPruneCommand() *cli.Command {
	return &cli.Command{
		Name: "prune", Usage: "remove old backups from a target and free their space", ArgsUsage: "TARGET",
		Description: "Without --keep flags, the retention of each guest's schedule applies, and guests without a\n" +
			"schedule keep all their backups. With them, backups that have a description or whose guest is\n" +
			"deleted are removed too. A guest's newest good backup is never removed.\n" +
			"Backups from other clusters are removed only if --origin selects them.",
		Flags: append(retentionFlags(),
			&cli.StringFlag{Name: "vm", Usage: "prune only the backups of `VM`"},
			&cli.StringFlag{Name: "origin", Usage: "prune the backups from `ORIGIN`: a name, an ID, or all; default: this cluster"},
			&cli.BoolFlag{Name: "dry-run", Usage: "show what would be removed, without removing anything", DisableDefaultText: true}),
		Action: backupPrune,
	}
}

func backupPrune(c *cli.Context) error {
	args, err := exactArgs(c, "TARGET")
	if err != nil {
		return err
	}
	keep, err := parseRetention(c, api.BackupRetention{})
	if err != nil {
		return err
	}
	onProgress, done := backupProgress(c)
	options := api.BackupPruneOptions{VM: c.String("vm"), Origin: c.String("origin"), Keep: keep, DryRun: c.Bool("dry-run")}
	work, err := backupClient(c).Prune(c.Context, args[0], options, onProgress)
	done()
	if err != nil {
		return err
	}
	return printResult(c, work.Pruned, func(w *tabwriter.Writer) {
		for _, b := range work.Pruned.Removed {
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", ifElse(c.Bool("dry-run"), "would remove", "removed"), b.VM, shortID(b.ID), b.Time.Local().Format(time.DateTime))
		}
		fmt.Fprintf(w, "%s kept", pluralize(work.Pruned.Kept, "backup"))
		if n := work.Pruned.OtherOrigins; n > 0 {
			fmt.Fprintf(w, " (%d from other origins, see --origin)", n)
		}
		if !c.Bool("dry-run") {
			fmt.Fprintf(w, ", %s freed", formatBytes(max(0, work.Pruned.FreedBytes)))
		}
		if work.Pruned.WaitingBytes > 0 {
			fmt.Fprintf(w, "; %s will be freed by the next prune, because the target is being written to", formatBytes(work.Pruned.WaitingBytes))
		}
		if work.Pruned.LockedBytes > 0 {
			fmt.Fprintf(w, "; %s will be freed when their locks have ended", formatBytes(work.Pruned.LockedBytes))
		}
		fmt.Fprintln(w)
	})
}
