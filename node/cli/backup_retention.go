package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// retentionFlags returns the --keep-* flags, which set how many backups of a guest are retained.
func retentionFlags() (flags []cli.Flag) {
	for _, f := range [][2]string{
		{"last", "keep the last `N` backups of each guest"}, {"hourly", "keep the last one of each of the last `N` hours that have any"},
		{"daily", "the same with `N` days"}, {"weekly", "the same with `N` weeks"}, {"monthly", "the same with `N` months"}, {"yearly", "the same with `N` years"},
	} {
		flags = append(flags, &cli.IntFlag{Name: "keep-" + f[0], Usage: f[1], DefaultText: "0"})
	}
	return flags
}

func parseRetention(c *cli.Context) (keep api.BackupKeep, err error) {
	for name, n := range map[string]*int{
		"last": &keep.Last, "hourly": &keep.Hourly, "daily": &keep.Daily, "weekly": &keep.Weekly, "monthly": &keep.Monthly, "yearly": &keep.Yearly,
	} {
		if *n = c.Int("keep-" + name); *n < -1 {
			return keep, usageErrorf(c, "--keep-%s %d: use 0 or more, or -1 for all", name, *n)
		}
	}
	return keep, nil
}

// retentionText formats a retention policy, such as "3 last, all weekly".
func retentionText(k api.BackupKeep) string {
	var rules []string
	for _, rule := range []struct {
		n    int
		name string
	}{{k.Last, "last"}, {k.Hourly, "hourly"}, {k.Daily, "daily"}, {k.Weekly, "weekly"}, {k.Monthly, "monthly"}, {k.Yearly, "yearly"}} {
		switch {
		case rule.n < 0:
			rules = append(rules, "all "+rule.name)
		case rule.n > 0:
			rules = append(rules, fmt.Sprintf("%d %s", rule.n, rule.name))
		}
	}
	if len(rules) == 0 {
		return "all"
	}
	return strings.Join(rules, ", ")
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

func backupSchedule(c *cli.Context) error {
	plan := api.BackupPlan{Schedule: c.String("schedule"), NoMemory: c.Bool("no-memory"), Quiesce: c.Bool("quiesce"), Off: c.String("schedule") == "off"}
	if c.Args().Present() {
		args, err := exactArgs(c, "VM")
		if err != nil {
			return err
		}
		plan.VM = args[0]
	}
	var err error
	if plan.Keep, err = parseRetention(c); err != nil {
		return err
	}
	if plan.Schedule == "" {
		return usageErrorf(c, "--schedule is missing: how many backups are kept is part of it")
	}
	target := c.String("to")
	if target == "" {
		targets, err := backupClient(c).Places(c.Context)
		if err != nil {
			return err
		}
		if len(targets) != 1 {
			return usageErrorf(c, "--to is missing: there are %s", pluralize(len(targets), "place"))
		}
		target = targets[0].Name
	}
	name := plan.VM
	plan, err = backupClient(c).Plan(c.Context, target, plan)
	if err != nil {
		return err
	}
	return printResult(c, plan, func(w *tabwriter.Writer) {
		if name == "" {
			name = "every guest without a schedule of its own"
		}
		if plan.Off {
			fmt.Fprintf(w, "%s: not backed up by itself any more\n", name)
			return
		}
		fmt.Fprintf(w, "%s: backed up by itself, %s; kept are %s\n", name, plan.Schedule, retentionText(plan.Keep))
	})
}

func printScheduleTable(w *tabwriter.Writer, targets []api.BackupPlace) {
	headerPrinted := false
	for _, p := range targets {
		for _, plan := range p.Plans {
			if !headerPrinted {
				fmt.Fprintln(w, "\nPLACE\tVM\tSCHEDULE\tKEEPS")
				headerPrinted = true
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", p.Name, ifElse(plan.VM == "", "all others", plan.VM), plan.Schedule, retentionText(plan.Keep))
		}
	}
}

func backupCheckCommand() *cli.Command {
	return &cli.Command{
		Name: "check", Usage: "look whether all backups in a place can be read", ArgsUsage: "PLACE",
		Description: "A damaged block is repaired if this host still has it. The exit code is 1 if a backup cannot be restored whole,\n" +
			"or is missing. A place that lacks files is not pruned until they are back, or their loss is accepted.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "read-data", Usage: "read everything, and compare it with its checksums", DisableDefaultText: true},
			&cli.BoolFlag{Name: "accept-loss", Usage: "give up the backups and packs that are missing; the next prune frees their data for good", DisableDefaultText: true},
		},
		Action: backupCheck,
	}
}

func backupCheck(c *cli.Context) error {
	args, err := exactArgs(c, "PLACE")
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
	printSnapshotWarnings(c, api.SnapshotWork{Warnings: found.Warnings})
	if err := printResult(c, found, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s in %s looked at", pluralize(found.Backups, "backup"), work.Place)
		if found.ReadBytes > 0 {
			fmt.Fprintf(w, ", %s read", formatBytes(found.ReadBytes))
		}
		if found.Damaged > 0 {
			fmt.Fprintf(w, "; %s damaged, %d mended", pluralize(found.Damaged, "block"), found.Healed)
		}
		if found.ReadOnly {
			fmt.Fprint(w, "; the place is read-only, and nothing there was changed")
		}
		fmt.Fprintln(w)
		for _, loss := range found.Accepted {
			fmt.Fprintf(w, "accepted: %s\n", tableCell(loss))
		}
	}); err != nil {
		return err
	}
	if found.Incomplete {
		return api.Errorf(api.Failed, "place %s is incomplete: %s", work.Place, strings.Join(found.Broken, "; ")).
			WithHint("If the place is a copy, let the copy finish. If the files are lost for good, accept that: `vmctl backup check %s --accept-loss`.", work.Place)
	}
	if len(found.Broken) > 0 {
		return api.Errorf(api.Failed, "not all backups in %s can be restored whole: %s", work.Place, strings.Join(found.Broken, "; ")).
			WithHint("Back the guests up again: what they still have mends older backups, too. Check the disk or server of the place.")
	}
	return nil
}

func backupPruneCommand() *cli.Command {
	return &cli.Command{
		Name: "prune", Usage: "remove old backups from a place, and free its space", ArgsUsage: "PLACE",
		Description: "Without --keep flags the schedules say what is kept; backups of guests that have none stay. The newest good backup of a\n" +
			"guest always stays. Backups of other clusters stay, unless --origin names them.\n\n" +
			"Examples:\n   vmctl backup prune nas\n   vmctl backup prune nas --keep-daily 7 --keep-monthly 12 --dry-run",
		Flags: append(retentionFlags(),
			&cli.StringFlag{Name: "vm", Usage: "remove only backups of this `VM`"},
			&cli.StringFlag{Name: "origin", Usage: "remove backups of this `ORIGIN`, by name or ID, or of all; default: this cluster"},
			&cli.BoolFlag{Name: "dry-run", Usage: "only say what would be removed", DisableDefaultText: true}),
		Action: backupPrune,
	}
}

func backupPrune(c *cli.Context) error {
	args, err := exactArgs(c, "PLACE")
	if err != nil {
		return err
	}
	keep, err := parseRetention(c)
	if err != nil {
		return err
	}
	onProgress, done := backupProgress(c)
	work, err := backupClient(c).Prune(c.Context, args[0], api.BackupPruneOptions{VM: c.String("vm"), Origin: c.String("origin"), Keep: keep, DryRun: c.Bool("dry-run")}, onProgress)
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
			fmt.Fprintf(w, " (%d of other origins, see --origin)", n)
		}
		if !c.Bool("dry-run") {
			fmt.Fprintf(w, ", %s freed", formatBytes(max(0, work.Pruned.FreedBytes)))
		}
		if work.Pruned.WaitingBytes > 0 {
			fmt.Fprintf(w, "; %s follow with the next prune, because somebody writes there now", formatBytes(work.Pruned.WaitingBytes))
		}
		fmt.Fprintln(w)
	})
}
