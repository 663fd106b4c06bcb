package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
)

func vmDiskCommand() *cli.Command {
	remove := deviceRemoveCommand("disk", "DISK", "Unmount the disk in the guest first. Its file is not deleted; the command prints the path.",
		&cli.BoolFlag{Name: "delete", Usage: "also delete the disk's file, unless it was attached with path=", DisableDefaultText: true})
	return commandGroup("disk", "add, remove, enlarge and relocate disks, even while the guest runs", deviceAddCommand("disk", "DISK", "20G,name=data"), remove, vmDiskMoveCommand(), &cli.Command{
		Name: "resize", Usage: "enlarge a disk, even while the guest runs", ArgsUsage: "NAME DISK SIZE",
		Description: "SIZE is the new size, such as 40G, or an increment, such as +10G. Disks cannot shrink. A running\n" +
			"guest sees the new size immediately; then grow its file system (growpart, resize2fs).\n\n" +
			"If the guest is protected and running, its replica is outdated until the peer's disks have grown\n" +
			"and all data has been compared; 'vmctl vm show' shows the progress. If the owner fails before\n" +
			"then, the guest starts again only when the owner is back. If the guest is stopped, the disk\n" +
			"grows on both nodes immediately. An unreachable peer grows its disk when it returns.\n\n" +
			"The command is refused if a node has less free space than the disk may need. An image file\n" +
			"allocates the space only as the guest writes to it. This also applies to the new part of a\n" +
			"preallocated qcow2 disk that is resized while the guest runs.\n" +
			"\n" +
			"Examples:\n   vmctl vm disk resize till disk0 40G\n   vmctl vm disk resize till disk0 +10G",
		Flags:  []cli.Flag{forceFlag("skip the check for free disk space")},
		Action: vmDiskResize,
	})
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
