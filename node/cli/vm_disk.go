package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
)

func vmDiskCommand() *cli.Command {
	remove := deviceRemoveCommand("disk", "DISK", "Unmount it in the guest first. Its file is kept, and the command says where.",
		&cli.BoolFlag{Name: "delete", Usage: "delete its file, unless that was given by path=", DisableDefaultText: true})
	return commandGroup("disk", "add, remove, enlarge and move disks; the guest may be running", deviceAddCommand("disk", "DISK", "20G,name=data"), remove, vmDiskMoveCommand(), &cli.Command{
		Name: "resize", Usage: "make a disk larger; the guest may be running", ArgsUsage: "NAME DISK SIZE",
		Description: "SIZE is the new size, such as 40G, or the increase with a plus, such as +10G. A disk cannot become smaller.\n" +
			"A running guest sees the new size at once. Then enlarge the file system in the guest (growpart, resize2fs).\n\n" +
			"If the guest is protected and runs, its replica is outdated until the disks there are as large and all data\n" +
			"was compared; 'vmctl vm show' shows the progress. If the owner dies before that, the guest starts again when\n" +
			"the owner is back. If the guest is stopped, the disk grows on both nodes at once. If the peer is away, the\n" +
			"disk there grows when the peer is back.\n\n" +
			"The command is refused if a node has less free space than the disk may need. An image file takes this space\n" +
			"only when the guest writes. This is also true for the new part of a preallocated qcow2 disk, if the guest runs.\n\n" +
			"Examples:\n   vmctl vm disk resize till disk0 40G\n   vmctl vm disk resize till disk0 +10G",
		Flags:  []cli.Flag{&cli.BoolFlag{Name: "force", Usage: "skip the check for free disk space", DisableDefaultText: true}},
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
	printVMWarnings(c, v)
	return printResult(c, v, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "disk %s of %s resized; protection: %s\n", args[1], v.Name, protectionText(v))
	})
}
