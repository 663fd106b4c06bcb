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
func keepFlags() (flags []cli.Flag) {
	for _, f := range [][2]string{
		{"last", "keep the last `N` backups of each guest"}, {"hourly", "keep the last one of each of the last `N` hours that have any"},
		{"daily", "the same with `N` days"}, {"weekly", "the same with `N` weeks"}, {"monthly", "the same with `N` months"}, {"yearly", "the same with `N` years"},
	} {
		flags = append(flags, &cli.IntFlag{Name: "keep-" + f[0], Usage: f[1], DefaultText: "0"})
	}
	return flags
}

func keepOf(c *cli.Context) (keep api.BackupKeep, err error) {
	for name, n := range map[string]*int{
		"last": &keep.Last, "hourly": &keep.Hourly, "daily": &keep.Daily, "weekly": &keep.Weekly, "monthly": &keep.Monthly, "yearly": &keep.Yearly,
	} {
		if *n = c.Int("keep-" + name); *n < -1 {
			return keep, Wrong(c, "--keep-%s %d: use 0 or more, or -1 for all", name, *n)
		}
	}
	return keep, nil
}

// retentionText formats a retention policy, such as "3 last, all weekly".
func Keep(k api.BackupKeep) string {
	var words []string
	for _, rule := range []struct {
		n    int
		name string
	}{{k.Last, "last"}, {k.Hourly, "hourly"}, {k.Daily, "daily"}, {k.Weekly, "weekly"}, {k.Monthly, "monthly"}, {k.Yearly, "yearly"}} {
		switch {
		case rule.n < 0:
			words = append(words, "all "+rule.name)
		case rule.n > 0:
			words = append(words, fmt.Sprintf("%d %s", rule.n, rule.name))
		}
	}
	if len(words) == 0 {
		return "all"
	}
	return strings.Join(words, ", ")
}

// hasScheduleFlags reports whether the command sets a backup schedule instead of running a backup
// now.
func isPlan(c *cli.Context) bool {
	for _, flag := range append(keepFlags(), &cli.StringFlag{Name: "schedule"}) {
		if c.IsSet(flag.Names()[0]) {
			return true
		}
	}
	return false
}

func backupPlan(c *cli.Context) error {
	plan := api.BackupPlan{Schedule: c.String("schedule"), NoMemory: c.Bool("no-memory"), Quiesce: c.Bool("quiesce"), Off: c.String("schedule") == "off"}
	if c.Args().Present() {
		args, err := Arguments(c, "VM")
		if err != nil {
			return err
		}
		plan.VM = args[0]
	}
	var err error
	if plan.Keep, err = keepOf(c); err != nil {
		return err
	}
	if plan.Schedule == "" {
		return Wrong(c, "--schedule is missing: how many backups are kept is part of it")
	}
	place := c.String("to")
	if place == "" {
		places, err := backups(c).Places(c.Context)
		if err != nil {
			return err
		}
		if len(places) != 1 {
			return Wrong(c, "--to is missing: there are %s", Count(len(places), "place"))
		}
		place = places[0].Name
	}
	name := plan.VM
	plan, err = backups(c).Plan(c.Context, place, plan)
	if err != nil {
		return err
	}
	return Show(c, plan, func(w *tabwriter.Writer) {
		if name == "" {
			name = "every guest without a schedule of its own"
		}
		if plan.Off {
			fmt.Fprintf(w, "%s: not backed up by itself any more\n", name)
			return
		}
		fmt.Fprintf(w, "%s: backed up by itself, %s; kept are %s\n", name, plan.Schedule, Keep(plan.Keep))
	})
}

func planTable(w *tabwriter.Writer, places []api.BackupPlace) {
	begun := false
	for _, p := range places {
		for _, plan := range p.Plans {
			if !begun {
				fmt.Fprintln(w, "\nPLACE\tVM\tSCHEDULE\tKEEPS")
				begun = true
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", p.Name, YesNo(plan.VM == "", "all others", plan.VM), plan.Schedule, Keep(plan.Keep))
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
	args, err := Arguments(c, "PLACE")
	if err != nil {
		return err
	}
	each, done := backingUp(c)
	work, err := backups(c).Check(c.Context, args[0], api.BackupCheckOptions{ReadData: c.Bool("read-data"), AcceptLoss: c.Bool("accept-loss")}, each)
	done()
	if err != nil {
		return err
	}
	found := work.Check
	SnapshotsWarn(c, api.SnapshotWork{Warnings: found.Warnings})
	if err := Show(c, found, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s in %s looked at", Count(found.Backups, "backup"), work.Place)
		if found.ReadBytes > 0 {
			fmt.Fprintf(w, ", %s read", Bytes(found.ReadBytes))
		}
		if found.Damaged > 0 {
			fmt.Fprintf(w, "; %s damaged, %d mended", Count(found.Damaged, "block"), found.Healed)
		}
		if found.ReadOnly {
			fmt.Fprint(w, "; the place is read-only, and nothing there was changed")
		}
		fmt.Fprintln(w)
		for _, loss := range found.Accepted {
			fmt.Fprintf(w, "accepted: %s\n", Cell(loss))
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
		Flags: append(keepFlags(),
			&cli.StringFlag{Name: "vm", Usage: "remove only backups of this `VM`"},
			&cli.StringFlag{Name: "origin", Usage: "remove backups of this `ORIGIN`, by name or ID, or of all; default: this cluster"},
			&cli.BoolFlag{Name: "dry-run", Usage: "only say what would be removed", DisableDefaultText: true}),
		Action: backupPrune,
	}
}

func backupPrune(c *cli.Context) error {
	args, err := Arguments(c, "PLACE")
	if err != nil {
		return err
	}
	keep, err := keepOf(c)
	if err != nil {
		return err
	}
	each, done := backingUp(c)
	work, err := backups(c).Prune(c.Context, args[0], api.BackupPruneOptions{VM: c.String("vm"), Origin: c.String("origin"), Keep: keep, DryRun: c.Bool("dry-run")}, each)
	done()
	if err != nil {
		return err
	}
	return Show(c, work.Pruned, func(w *tabwriter.Writer) {
		for _, b := range work.Pruned.Removed {
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", YesNo(c.Bool("dry-run"), "would remove", "removed"), b.VM, ShortID(b.ID), b.Time.Local().Format(time.DateTime))
		}
		fmt.Fprintf(w, "%s kept", Count(work.Pruned.Kept, "backup"))
		if n := work.Pruned.OtherOrigins; n > 0 {
			fmt.Fprintf(w, " (%d of other origins, see --origin)", n)
		}
		if !c.Bool("dry-run") {
			fmt.Fprintf(w, ", %s freed", Bytes(max(0, work.Pruned.FreedBytes)))
		}
		if work.Pruned.WaitingBytes > 0 {
			fmt.Fprintf(w, "; %s follow with the next prune, because somebody writes there now", Bytes(work.Pruned.WaitingBytes))
		}
		fmt.Fprintln(w)
	})
}
