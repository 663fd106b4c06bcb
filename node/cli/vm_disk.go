package cli

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

func vmDiskCommand() *cli.Command {
	remove := deviceRemoveCommand("disk", "DISK", "Unmount the disk in the guest first. Its file is not deleted; the command prints the path.",
		&cli.BoolFlag{Name: "delete", Usage: "also delete the disk's file, unless it was attached with path=", DisableDefaultText: true})
	resize := &cli.Command{
		Name: "resize", Usage: "enlarge a disk, even while the guest runs", ArgsUsage: "NAME DISK SIZE",
		Description: "SIZE is the new size, such as 40G, or an increment, such as +10G. Disks cannot shrink. A running\n" +
			"guest sees the new size immediately; then grow its file system (growpart, resize2fs).\n\n" +
			"A replica that is in sync grows with the disk, and the guest can fail over throughout. A running\n" +
			"guest is paused for a moment. An unreachable partner grows the replica when it returns.\n\n" +
			"The command is refused if a node has less free space than the disk may need. An image file\n" +
			"allocates the space only as the guest writes to it. This also applies to the new part of a\n" +
			"preallocated qcow2 disk that is resized while the guest runs.",
		Flags:  []cli.Flag{forceFlag("skip the check for free disk space")},
		Action: vmDiskResize,
	}
	return commandGroup("disk", "add, remove, enlarge and relocate disks, even while the guest runs",
		deviceAddCommand("disk", "DISK"), remove, vmDiskMoveCommand(), resize)
}

func vmDiskResize(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "DISK", "SIZE")
	if err != nil {
		return err
	}
	agent := agentClient(c)
	agent.Force = c.Bool("force")
	v, err := agent.ResizeDisk(c.Context, args[0], args[1], args[2])
	if err != nil {
		return err
	}
	printWarnings(c, v.Warnings...)
	return printResult(c, v, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "disk %s of %s resized; protection: %s\n", args[1], v.Name, protectionText(v))
	})
}

func vmDiskMoveCommand() *cli.Command {
	return &cli.Command{
		Name: "move", Usage: "relocate a disk or its replica to another pool or directory, even while the guest runs", ArgsUsage: "NAME DISK POOL|DIR",
		Description: "DIR is a directory on the guest's host, or 'default' for vmctl's own disk directory. The guest\n" +
			"keeps running and stays protected. Sparse files stay sparse, and the replica is not\n" +
			"moved. If anything fails, or you press Ctrl-C, the disk stays where it was.\n\n" +
			"POOL is a storage pool of that host; write ./NAME for a directory below the current one. With\n" +
			"--replica the replica moves instead, to a pool or directory of its own host. The guest is then\n" +
			"paused for a moment at the end.\n\n" +
			"Use 'original' as DIR to move a disk that was attached with path= back to that file.\n\n" +
			"With --output json, progress and result are printed as one JSON object per line.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "format", Usage: "convert the disk to `FORMAT`: raw or qcow2; default: unchanged, or raw on SATA"},
			&cli.BoolFlag{Name: "replica", Usage: "move the disk's replica instead", DisableDefaultText: true},
			forceFlag("skip the check for free disk space"),
		},
		Action: vmDiskMove,
	}
}

func vmDiskMove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "DISK", "DIR")
	if err != nil {
		return err
	}
	options := api.DiskMoveOptions{Directory: args[2], Format: c.String("format"), Force: c.Bool("force"), Replica: c.Bool("replica")}
	switch {
	case options.Directory == api.DefaultDirectory || options.Directory == api.OriginalFile:
	case isPoolName(args[2]):
		options.Directory, options.Pool = "", args[2]
	default:
		if options.Directory, err = filepath.Abs(args[2]); err != nil {
			return usageErrorf(c, "%s: %v", args[2], err)
		}
	}
	lines, line := json.NewEncoder(c.App.Writer), newProgressLine(c)
	m, err := agentClient(c).MoveDisk(c.Context, args[0], args[1], options, func(m api.DiskMove) error {
		if isJSONOutput(c) {
			return lines.Encode(m)
		}
		line.Set(diskMoveProgress(m))
		return nil
	})
	line.Clear()
	if err != nil || isJSONOutput(c) {
		return err
	}
	printWarnings(c, m.Warnings...)
	fmt.Fprintf(sanitizeOutput(c.App.Writer), "%sdisk %s of %s is in %s on %s\n", ifElse(options.Replica, "the replica of ", ""), m.Disk, m.VM, m.To, m.Node)
	if m.PauseMS > 0 {
		fmt.Fprintf(c.App.Writer, "the guest was paused for %.0f ms\n", m.PauseMS)
	}
	return nil
}

// displacedText returns a note for a disk that the user supplied as a file (path=) but whose data
// is currently in another file. It returns "" for other disks.
func displacedText(d api.DiskFile) string {
	switch {
	case d.Returning:
		return "; it is being copied back to the file given with path="
	case d.Displaced:
		return "; the file given with path= is not in use"
	}
	return ""
}

// poolsText names the pools of a disk and its replica, unless both are in the state directory.
func poolsText(d api.DiskFile) (text string) {
	if d.Pool != "" && d.Pool != specs.LocalPool {
		text = "; pool " + d.Pool
	}
	if d.Shared {
		text += "; shared"
	}
	if d.ReplicaPool != "" && (d.ReplicaPool != specs.LocalPool || text != "") {
		text += "; replica in pool " + d.ReplicaPool
	}
	return text
}

func diskMoveProgress(m api.DiskMove) string {
	switch {
	case m.State == api.DiskMoved:
		return ""
	case m.TotalBytes == 0:
		return fmt.Sprintf("%s of %s: starting the copy", m.Disk, m.VM)
	}
	return fmt.Sprintf("%s of %s: %.0f %%, %s of %s%s",
		m.Disk, m.VM, 100*m.Progress, formatBytes(m.CopiedBytes), formatBytes(m.TotalBytes), remainingText(m.RemainingSeconds))
}

func diskSizeText(d api.DiskFile) (text string) {
	if d.SizeBytes > 0 {
		text = "; " + formatBytes(d.SizeBytes)
	}
	if d.UsedBytes != nil {
		text += ", " + formatBytes(*d.UsedBytes) + " used"
	}
	return text
}
