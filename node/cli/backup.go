package cli

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func backupCommand() *cli.Command {
	return commandGroup("backup", "back up and restore guests",
		targetAddCommand("init", "add a backup target (alias of 'vmctl backup target add')"), backupTargetCommand(), backupRunCommand(), backupListCommand(),
		backupRestoreCommand(), backupFinishCommand(), backupRemoveCommand(), backupTestCommand(), backupCheckCommand(), backupPruneCommand())
}

func backupClient(c *cli.Context) api.BackupClient { return api.BackupClient{Client: agentClient(c)} }

// backupProgress returns a callback that shows the progress of a backup operation on a terminal,
// and a function that clears the progress line.
func backupProgress(c *cli.Context) (onProgress func(api.BackupProgress) error, done func()) {
	update, done := snapshotProgress(c)
	return func(w api.BackupProgress) error { return update(w.SnapshotProgress) }, done
}

func backupRunCommand() *cli.Command {
	return &cli.Command{
		Name: "run", Usage: "back up one guest or all guests, now or on a schedule", ArgsUsage: "[VM]",
		Description: "The guest is paused briefly for a local snapshot, as in `vmctl snapshot create`.\n" +
			"The snapshot is then copied to the backup target. If the target is unavailable, the copy is\n" +
			"made as soon as the target is back.\n" +
			"\n" +
			"With --schedule, the command sets up automatic backups instead of running one now. Missed runs\n" +
			"are caught up with a single backup. A changed schedule keeps what you do not name; a count of 0\n" +
			"and --no-memory=false remove a setting.",
		Flags: append([]cli.Flag{
			&cli.StringFlag{Name: "schedule", Usage: "`WHEN` to run: hourly, daily, weekly, a systemd time such as \"Mon..Fri 22:00\", or off"},
			&cli.StringFlag{Name: "to", Usage: "back up to `TARGET`; optional if there is only one"},
			&cli.BoolFlag{Name: "no-memory", Usage: "back up only the disks; the guest boots when it is restored", DisableDefaultText: true},
			quiesceFlag(),
			&cli.StringFlag{Name: "description", Usage: "describe the backup with `TEXT`"},
		}, retentionFlags()...),
		Action: backupRun,
	}
}

func backupRun(c *cli.Context) error {
	if hasScheduleFlags(c) {
		return backupSchedule(c)
	}
	var names []string
	if c.Args().Present() {
		args, err := exactArgs(c, "VM")
		if err != nil {
			return err
		}
		names = args
	} else {
		vms, err := agentClient(c).VMs(c.Context)
		if err != nil {
			return err
		}
		for _, v := range vms {
			names = append(names, v.UUID)
		}
		if len(names) == 0 {
			return api.Errorf(api.NotFound, "there are no guests to back up")
		}
	}
	list := []api.Backup{}
	var failed error
	options := api.BackupOptions{Place: c.String("to"), Description: c.String("description"), NoMemory: c.Bool("no-memory"), Quiesce: quiesceChoice(c)}
	onProgress, done := backupProgress(c)
	for _, name := range names {
		work, err := backupClient(c).Run(c.Context, name, options, onProgress)
		done()
		if c.Context.Err() != nil {
			return c.Context.Err()
		}
		if err != nil && len(names) == 1 {
			return err
		}
		if err != nil { // continue with the remaining guests
			reportError(err, c.App.ErrWriter)
			failed = api.Errorf(api.AsError(err).Code, "not all guests were backed up")
			continue
		}
		printWarnings(c, work.Warnings...)
		list = append(list, *work.Backup)
	}
	if err := printResult(c, list, func(w *tabwriter.Writer) {
		for _, b := range list {
			fmt.Fprintf(w, "%s backed up to %s: backup %s, %s, of which %s are new\n",
				b.VM, b.Place, shortID(b.ID), formatBytes(b.Bytes), formatBytes(b.StoredBytes))
		}
	}); err != nil {
		return err
	}
	return failed
}

// shortID abbreviates the ID of a backup, or of the cluster that wrote it, for display.
func shortID(id string) string { return id[:min(len(id), 8)] }

func backupListCommand() *cli.Command {
	return &cli.Command{
		Name: "ls", Usage: "list backups", ArgsUsage: "[VM]",
		Description: "NEW is the amount of data that a backup added to its target. To list the backups of a deleted\n" +
			"guest, give its former name or its UUID.\n" +
			"ORIGIN is the cluster that wrote the backup, or the node if it was standalone.",
		Action: backupList,
	}
}

func backupList(c *cli.Context) error {
	vm, err := optionalArg(c, "VM")
	if err != nil {
		return err
	}
	list, err := backupClient(c).List(c.Context, vm)
	if err != nil {
		return err
	}
	if unreachableTargets := slices.Sorted(maps.Keys(list.Away)); len(list.Backups) == 0 && len(unreachableTargets) > 0 {
		return api.Errorf(api.Unreachable, "backup target %s cannot be read: %s", unreachableTargets[0], list.Away[unreachableTargets[0]]).
			WithHint("`vmctl backup target ls` lists all backup targets.")
	}
	for _, place := range slices.Sorted(maps.Keys(list.Away)) {
		printWarnings(c, fmt.Sprintf("backup target %s cannot be read: %s", place, list.Away[place]))
	}
	printWarnings(c, list.Warnings...)
	return printResult(c, append([]api.Backup{}, list.Backups...), func(w *tabwriter.Writer) {
		if len(list.Backups) == 0 {
			fmt.Fprintln(w, "there are no backups")
			return
		}
		fmt.Fprintln(w, "VM\tBACKUP\tTIME\tCONTENTS\tSIZE\tNEW\tTARGET\tORIGIN\tDESCRIPTION")
		for _, b := range list.Backups {
			has := snapshotContentsText(api.Snapshot{Memory: b.Memory, Quiesced: b.Quiesced})
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", b.VM, shortID(b.ID), b.Time.Local().Format(time.DateTime),
				has, formatBytes(b.Bytes), formatBytes(b.StoredBytes), b.Place, tableCell(originText(b)), shortCell(b.Description))
		}
	})
}

// originText names the cluster or standalone node that wrote a backup. Another cluster is shown
// with its ID, because cluster names are not unique.
func originText(b api.Backup) string {
	switch {
	case !b.Foreign:
		return b.Origin
	case b.OriginID == b.Origin:
		return fmt.Sprintf("%s (node %s)", b.Origin, b.Node)
	}
	return fmt.Sprintf("%s (foreign, %s)", b.Origin, shortID(b.OriginID))
}

func originFlag() cli.Flag {
	return &cli.StringFlag{Name: "origin", Usage: "use a backup from `ORIGIN` (name or ID); default: this cluster, or the only origin"}
}

func backupRestoreCommand() *cli.Command {
	return &cli.Command{
		Name: "restore", Usage: "restore a guest from a backup", ArgsUsage: "VM",
		Description: "An existing guest is reverted as by `vmctl snapshot restore`; its current state is saved as a\n" +
			"snapshot first. A guest that does not exist is " +
			"recreated on this node with its name and\n" +
			"addresses, even if this node has never seen it. The guest resumes where it was at the backup.\n" +
			"\n" +
			"Without --id, this cluster's newest backup is used. A guest from another cluster is restored\n" +
			"with its backup schedule, and stays stopped without --start.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "id", Usage: "ID of the `BACKUP`, as listed by `vmctl backup ls`"},
			&cli.StringFlag{Name: "from", Usage: "search only this backup `TARGET`"},
			originFlag(),
			&cli.StringFlag{Name: "as", Usage: "restore as a new guest called `NAME`; the original is not changed"},
			&cli.BoolFlag{Name: "start", Usage: "start the guest even if it was stopped when it was backed up, or comes from another cluster", DisableDefaultText: true},
			&cli.BoolFlag{
				Name: "instant", Usage: "start the guest at once and stream its disks from the backup (deleted or new guests only)", DisableDefaultText: true,
			},
			&cli.BoolFlag{Name: "no-memory", Usage: "restore only the disks; the guest boots instead of resuming", DisableDefaultText: true},
			acceptLossFlag(),
			&cli.BoolFlag{Name: "discard-current", Usage: "do not save the guest's current state as a snapshot first", DisableDefaultText: true},
			recoveryCPUsFlag(), recoveryMemoryFlag(),
			unencryptedRestoreFlag(),
			forceFlag("skip the checks of bridges, free memory and space"),
		},
		Action: backupRestore,
	}
}

func backupRestore(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err == nil && c.String("as") == "" {
		err = checkOnSelectedNode(c, "restore", args[0])
	}
	if err != nil {
		return err
	}
	size, err := parseGuestSize(c)
	if err != nil {
		return err
	}
	showProgress, done := backupProgress(c)
	warn := warningPrinter(c, done)
	onProgress := func(w api.BackupProgress) error {
		warn(w.Warnings)
		return showProgress(w)
	}
	work, err := backupClient(c).Restore(c.Context, args[0], api.BackupRestoreOptions{
		ID: c.String("id"), Place: c.String("from"), Origin: c.String("origin"), As: c.String("as"), Start: c.Bool("start"), Instant: c.Bool("instant"),
		NoMemory: c.Bool("no-memory"), DiscardCurrent: c.Bool("discard-current"), Force: c.Bool("force"), GuestSize: size,
		AcceptLoss: c.Bool("accept-loss"), AllowUnencrypted: c.Bool("allow-unencrypted"),
	}, onProgress)
	done()
	if err != nil {
		return err
	}
	warn(work.Warnings)
	return printResult(c, work, func(w *tabwriter.Writer) {
		how := "had its disks restored from"
		switch {
		case work.Resumed && c.Bool("instant"):
			how = "resumed and is streaming its disks from"
		case work.Resumed:
			how = "resumed from"
		case c.Bool("instant"):
			how = "is running and streaming its disks from"
		}
		fmt.Fprintf(w, "%s %s backup %s of %s\n", work.VM, how, shortID(work.Backup.ID), work.Backup.Time.Local().Format(time.DateTime))
		if work.Kept != "" {
			fmt.Fprintf(w, "the previous state is saved as snapshot %s\n", work.Kept)
		}
		printLosses(w, work.Lost)
	})
}

// backupAgeText formats the age of a guest's newest backup and the result of the last restore test.
func backupAgeText(b *api.GuestBackup) string {
	switch {
	case b != nil && b.Time == nil && b.Unscheduled:
		return "NO BACKUPS since its restore: none scheduled"
	case b == nil || b.Time == nil:
		return "none"
	case b.Tried == nil:
		return formatAgo(b.AgeSeconds)
	case b.Tried.Failed != "":
		return formatAgo(b.AgeSeconds) + ", DOES NOT START"
	case b.Tried.Made.Equal(b.Time.Time):
		return formatAgo(b.AgeSeconds) + ", tested"
	}
	testedAge := time.Since(b.Tried.Made.Time).Seconds()
	return formatAgo(b.AgeSeconds) + ", tested an older one from " + formatAgo(&testedAge)
}

// backupSummaryText formats a guest's backup status for `vmctl vm show`.
func backupSummaryText(b api.GuestBackup) string {
	text := backupAgeText(&b)
	if b.Place != "" {
		text += ", in " + b.Place
	}
	if t := b.Tried; t != nil && t.Failed != "" {
		text += fmt.Sprintf("; the restore test of backup %s failed at %s: %s", shortID(t.ID), t.Time.Local().Format(time.DateTime), t.Failed)
	} else if t != nil {
		text += fmt.Sprintf("; in a restore test, backup %s responded after %s", shortID(t.ID), formatSeconds(t.Seconds))
	}
	if len(b.Waiting) > 0 {
		text += "; a backup is waiting to be copied to " + strings.Join(b.Waiting, " and ")
	}
	return text
}

func backupTestCommand() *cli.Command {
	return &cli.Command{
		Name: "test", Usage: "test a backup by booting it without a network", ArgsUsage: "VM",
		Description: "The backup is restored as a temporary guest on this node and booted. The test passes when the\nguest agent responds or " +
			"\"login:\" appears on the serial console; the temporary guest is then\n" +
			"removed. The original guest is not affected.\n" +
			"\n" +
			"The exit code is 1 if the test fails. " +
			"vmctl runs this test automatically once a week if the\n" +
			"node has the capacity.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "id", Usage: "ID of the `BACKUP`, as listed by `vmctl backup ls`; default: the newest"},
			&cli.StringFlag{Name: "from", Usage: "search only this backup `TARGET`"},
			originFlag(),
			&cli.StringFlag{Name: "console", Usage: "`TEXT` that the guest prints on its serial console once it is up", DefaultText: "login:"},
			&cli.DurationFlag{Name: "timeout", Usage: "fail if the guest is not up within `TIME`, such as 5m", Value: 10 * time.Minute},
			unencryptedRestoreFlag(),
			forceFlag("skip the free memory and free space checks"),
		},
		Action: backupTest,
	}
}

func unencryptedRestoreFlag() cli.Flag {
	return switchFlag("allow-unencrypted", "write a guest from encrypted storage to unencrypted storage of this host")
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
		ID: c.String("id"), Place: c.String("from"), Origin: c.String("origin"),
		Console: c.String("console"), TimeoutSeconds: timeout.Seconds(), Force: c.Bool("force"), AllowUnencrypted: c.Bool("allow-unencrypted"),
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
