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

func snapshotCommand() *cli.Command {
	return commandGroup("snapshot", "create, restore and manage snapshots of guests",
		snapshotCreateCommand(), snapshotListCommand(), snapshotShowCommand(), snapshotRestoreCommand(),
		snapshotCloneCommand(), snapshotRemoveCommand(), snapshotVerifyCommand())
}

// snapshotProgress returns a callback that shows the progress of a snapshot operation on a
// terminal, and a function that clears the progress line.
func snapshotProgress(c *cli.Context) (onProgress func(api.SnapshotProgress) error, done func()) {
	line := newProgressLine(c)
	return func(w api.SnapshotProgress) error { line.Set(snapshotProgressText(w)); return nil }, line.Clear
}

// snapshotProgressText formats the phase and progress of a snapshot operation.
func snapshotProgressText(w api.SnapshotProgress) string {
	text := fmt.Sprintf("%s: %s", w.VM, w.Phase)
	if w.TotalBytes > 0 {
		text += fmt.Sprintf(" %.0f %%, %s of %s", 100*w.Progress, formatBytes(w.DoneBytes), formatBytes(w.TotalBytes))
	}
	return text
}

// snapshotContentsText lists what a snapshot contains, such as "disks, memory".
func snapshotContentsText(s api.Snapshot) string {
	parts := []string{"disks"}
	if s.Memory {
		parts = append(parts, "memory")
	}
	if s.Quiesced {
		parts = append(parts, "quiesced")
	}
	return strings.Join(parts, ", ")
}

func expiryText(s api.Snapshot) string {
	if s.Expires == nil {
		return "-"
	}
	return s.Expires.Local().Format(time.DateTime)
}

func printSnapshotRow(w *tabwriter.Writer, name string, s api.Snapshot) {
	fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", name, s.Time.Local().Format(time.DateTime), snapshotContentsText(s),
		formatBytes(s.Bytes), formatBytes(s.StoredBytes), strings.Join(s.Nodes, ", "), expiryText(s), shortCell(s.Description))
}

func snapshotCloneCommand() *cli.Command {
	return &cli.Command{
		Name: "clone", Usage: "create a new guest from a snapshot", ArgsUsage: "VM NAME NEWVM",
		Description: "The new guest gets copies of the disks and its own UUID and MAC addresses. It is created\n" +
			"stopped and boots when started, because resuming from the snapshot's memory would give it the\n" +
			"identity of the original guest.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "memory", Usage: "resume from the snapshot's memory, with the addresses that the original guest had", DisableDefaultText: true},
			&cli.BoolFlag{Name: "start", Usage: "start the new guest", DisableDefaultText: true},
			forceFlag("skip the failover capacity and free space checks"),
			unencryptedRestoreFlag(),
		},
		Action: snapshotClone,
	}
}

func snapshotClone(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME", "NEWVM")
	if err != nil {
		return err
	}
	options := api.CloneOptions{
		Name: args[2], Memory: c.Bool("memory"), Start: c.Bool("start"), Force: c.Bool("force"), AllowUnencrypted: c.Bool("allow-unencrypted"),
	}
	work, err := cloneOnSelectedNode(c, options, func(o api.CloneOptions, show func(api.SnapshotProgress) error) (api.SnapshotProgress, error) {
		return agentClient(c).CloneSnapshot(c.Context, args[0], args[1], o, show)
	})
	if err != nil {
		return err
	}
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s created from snapshot %s of %s\n", args[2], args[1], args[0])
	})
}

func snapshotCreateCommand() *cli.Command {
	return &cli.Command{
		Name: "create", Usage: "take a snapshot of a guest", ArgsUsage: "VM [NAME]",
		Description: "The snapshot of a running guest includes its memory, so a restore resumes at exactly this point.\n" +
			"The guest is paused for tens of milliseconds. NAME defaults to a timestamp.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "no-memory", Usage: "save only the disks; the guest boots when it is restored", DisableDefaultText: true},
			quiesceFlag(),
			&cli.StringFlag{Name: "description", Usage: "describe the snapshot with `TEXT`"},
			&cli.StringFlag{Name: "expire", Usage: "remove the snapshot after this `TIME`, such as 12h or 30d, or at a date; default: never"},
		},
		Action: snapshotCreate,
	}
}

func quiesceFlag() cli.Flag {
	return &cli.BoolFlag{
		Name: "quiesce", DisableDefaultText: true,
		Usage: "insist on freezing the guest's file systems, or never freeze them with =false; default: if its guest agent can",
	}
}

// quiesceChoice returns nil unless the user has chosen.
func quiesceChoice(c *cli.Context) *bool {
	if !c.IsSet("quiesce") {
		return nil
	}
	return new(c.Bool("quiesce"))
}

func snapshotCreate(c *cli.Context) error {
	names := []string{"VM", "NAME"}
	if c.Args().Len() == 1 {
		names = names[:1]
	}
	args, err := exactArgs(c, names...)
	if err != nil {
		return err
	}
	options := api.SnapshotOptions{Description: c.String("description"), NoMemory: c.Bool("no-memory"), Quiesce: quiesceChoice(c)}
	if len(args) == 2 {
		options.Name = args[1]
	}
	if c.IsSet("expire") {
		after, err := parseLifetime(c.String("expire"), time.Now())
		if err != nil {
			return usageErrorf(c, "--expire: %v", err)
		}
		if after <= 0 {
			return usageErrorf(c, "--expire %s: use more than 0", c.String("expire"))
		}
		options.ExpiresSeconds = after.Seconds()
	}
	onProgress, done := snapshotProgress(c)
	work, err := agentClient(c).TakeSnapshot(c.Context, args[0], options, onProgress)
	done()
	if err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	s := *work.Result
	reportExpiry(c, "snapshot "+s.Name, s.Expires)
	return printResult(c, s, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "snapshot %s of %s: %s, %s, of which %s are new\n",
			s.Name, s.VM, snapshotContentsText(s), formatBytes(s.Bytes), formatBytes(s.StoredBytes))
		if s.PauseMS > 0 {
			fmt.Fprintf(w, "the guest was paused for %.0f ms\n", s.PauseMS)
		}
	})
}

func snapshotListCommand() *cli.Command {
	return &cli.Command{
		Name: "ls", Usage: "list snapshots as a tree", ArgsUsage: "[VM]",
		Description: "An asterisk marks the guest's current snapshot: the one that was last taken or restored.\n" +
			"NEW is the amount of data that a snapshot added to the snapshot store.",
		Action: snapshotList,
	}
}

func snapshotList(c *cli.Context) error {
	vm, err := optionalArg(c, "VM")
	if err != nil {
		return err
	}
	list, err := agentClient(c).Snapshots(c.Context, vm)
	if err != nil {
		return err
	}
	return printResult(c, append([]api.Snapshot{}, list...), func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "there are no snapshots")
			return
		}
		fmt.Fprintln(w, "VM\tSNAPSHOT\tTIME\tCONTENTS\tSIZE\tNEW\tNODES\tEXPIRES\tDESCRIPTION")
		for i := 0; i < len(list); {
			end := i + 1
			for ; end < len(list) && list[end].UUID == list[i].UUID; end++ {
			}
			printSnapshotTree(w, list[i:end], noParent, "")
			i = end
		}
	})
}

// noParent is the index of the parent of a root snapshot.
const noParent = -1

// parentIndex returns the index of a snapshot's parent, or noParent.
func parentIndex(all []api.Snapshot, child int) int {
	id := all[child].ParentID
	if id == "" {
		return noParent
	}
	return slices.IndexFunc(all, func(s api.Snapshot) bool { return s.ID == id })
}

// printSnapshotTree prints the children of the snapshot at index parent, each followed by its descendants. Only side
// branches are indented; an only child or last child stays in its parent's column.
func printSnapshotTree(w *tabwriter.Writer, all []api.Snapshot, parent int, indent string) {
	var children []int
	for i, s := range all {
		if (parent == noParent || s.Parent == all[parent].Name) && parentIndex(all, i) == parent {
			children = append(children, i)
		}
	}
	for i, child := range children {
		s, childIndent := all[child], indent
		if parent != noParent && i < len(children)-1 {
			childIndent += "  "
		}
		name := childIndent + s.Name
		if s.Current {
			name += " *"
		}
		fmt.Fprint(w, s.VM+"\t")
		printSnapshotRow(w, name, s)
		printSnapshotTree(w, all, child, childIndent)
	}
}

func snapshotShowCommand() *cli.Command {
	return &cli.Command{Name: "show", Usage: "show the details of a snapshot", ArgsUsage: "VM NAME", Action: snapshotShow}
}

func snapshotShow(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME")
	if err != nil {
		return err
	}
	s, err := agentClient(c).Snapshot(c.Context, args[0], args[1])
	if err != nil {
		return err
	}
	return printResult(c, s, func(w *tabwriter.Writer) {
		var disks []string
		for _, d := range s.Disks {
			disks = append(disks, d.Name+" "+formatBytes(d.Size))
		}
		for _, line := range [][2]string{
			{"guest", s.VM + " (" + s.UUID + ")"}, {"snapshot", s.Name + " (" + s.ID + ")"}, {"description", tableCell(s.Description)},
			{"taken", s.Time.Local().Format("2006-01-02 15:04:05") + " on node " + s.Node}, {"stored on", strings.Join(s.Nodes, " and ")},
			{"guest state", s.State}, {"has", snapshotContentsText(s)},
			{"parent", s.Parent}, {"expires", expiryText(s)}, {"disks", strings.Join(disks, ", ")}, {"memory", formatBytes(s.MemoryBytes)},
			{"size", formatBytes(s.Bytes) + ", of which " + formatBytes(s.StoredBytes) + " were new"}, {"machine", s.Machine + ", QEMU " + s.QEMU},
		} {
			if line[1] != "" {
				fmt.Fprintf(w, "%s:\t%s\n", line[0], line[1])
			}
		}
	})
}

func snapshotRestoreCommand() *cli.Command {
	return &cli.Command{
		Name: "restore", Usage: "revert a guest to a snapshot", ArgsUsage: "VM NAME",
		Description: "The guest resumes where it was at the snapshot, with the same memory, disks and hardware. If\n" +
			"the snapshot has no memory, the guest boots.\n" +
			"\n" +
			"The guest keeps its present network settings, and a disk that the snapshot lacks is kept in a\n" +
			"file. The guest runs until everything is prepared; its last state is then saved as a snapshot.",
		Flags: []cli.Flag{
			acceptLossFlag(),
			&cli.BoolFlag{Name: "discard-current", Usage: "do not save the guest's current state as a snapshot first", DisableDefaultText: true},
			&cli.BoolFlag{Name: "full", Usage: "rewrite the unchanged blocks too, if a drive may have damaged them", DisableDefaultText: true},
			&cli.BoolFlag{Name: "no-memory", Usage: "restore only the disks; the guest boots instead of resuming", DisableDefaultText: true},
			forceFlag("skip the checks of free space, failover capacity, networks and removed disks"),
		},
		Action: snapshotRestore,
	}
}

func snapshotRestore(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME")
	if err != nil {
		return err
	}
	showProgress, done := snapshotProgress(c)
	warn := warningPrinter(c, done)
	onProgress := func(w api.SnapshotProgress) error {
		warn(w.Warnings)
		return showProgress(w)
	}
	options := api.RestoreOptions{DiscardCurrent: c.Bool("discard-current"), NoMemory: c.Bool("no-memory"), Force: c.Bool("force")}
	options.AcceptLoss = c.Bool("accept-loss")
	options.Full = c.Bool("full")
	work, err := agentClient(c).RestoreSnapshot(c.Context, args[0], args[1], options, onProgress)
	done()
	if err != nil {
		return err
	}
	warn(work.Warnings)
	return printResult(c, work, func(w *tabwriter.Writer) {
		how := "had its disks restored from"
		if work.Resumed {
			how = "resumed from"
		}
		fmt.Fprintf(w, "%s %s snapshot %s\n", work.VM, how, work.Snapshot)
		if work.Kept != "" {
			fmt.Fprintf(w, "the previous state is saved as snapshot %s\n", work.Kept)
		}
		printLosses(w, work.Lost)
	})
}

func snapshotRemoveCommand() *cli.Command {
	return &cli.Command{
		Name: "rm", Usage: "remove a snapshot; other snapshots are not affected", ArgsUsage: "VM NAME",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "VM", "NAME")
			if err != nil {
				return err
			}
			if err := agentClient(c).RemoveSnapshot(c.Context, args[0], args[1]); err != nil {
				return err
			}
			return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "snapshot %s of %s removed\n", args[1], args[0]) })
		},
	}
}

func snapshotVerifyCommand() *cli.Command {
	return &cli.Command{
		Name: "verify", Usage: "read all data of a snapshot and verify its integrity", ArgsUsage: "VM [NAME]",
		Description: "Without NAME, all snapshots of the guest are verified. The exit code is 1 if any is damaged.",
		Action:      snapshotVerify,
	}
}

func snapshotVerify(c *cli.Context) error {
	names := []string{"VM", "NAME"}
	if c.Args().Len() == 1 {
		names = names[:1]
	}
	args, err := exactArgs(c, names...)
	if err != nil {
		return err
	}
	onProgress, done := snapshotProgress(c)
	work, err := agentClient(c).VerifySnapshots(c.Context, args[0], append(args, "")[1], onProgress)
	done()
	if err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	err = printResult(c, work, func(w *tabwriter.Writer) {
		for _, name := range work.Checked {
			if work.Damaged[name] == "" {
				fmt.Fprintf(w, "%s: intact\n", name)
			}
		}
	})
	if damaged := slices.Sorted(maps.Keys(work.Damaged)); err == nil && len(damaged) > 0 {
		return api.Errorf(api.Failed, "snapshot %s of %s is damaged: %s", damaged[0], work.VM, work.Damaged[damaged[0]]).
			WithHint("%s cannot be fully restored. Check the disk that holds the agent's state directory.", pluralize(len(damaged), "snapshot"))
	}
	return err
}
