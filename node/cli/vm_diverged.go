package cli

import (
	"fmt"
	"path/filepath"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmDivergedCommand() *cli.Command {
	return &cli.Command{
		Name: "kept", Usage: "list, export or remove old disks that a former owner kept", ArgsUsage: "NAME",
		Description: "When the host of a guest died and comes back after the takeover, it keeps the disks as it wrote them last. They may\n" +
			"contain writes that the peer never received. If REPLICA is \"complete\", these are only writes after the last checkpoint.\n\n" +
			"Raw disks become the replica in place, and only the blocks that differ are kept. --export turns them into images, on the\n" +
			"node that has them. The images are exact until the guest runs on that node again or the blocks reach their limit.\n\n" +
			"When the guest's replica is complete again, vmctl removes all but the two newest copies (kept-copies in the config\n" +
			"file). Copies whose REPLICA was not complete stay for a week (kept-for). An event reports each removal.\n\n" +
			"Examples:\n   vmctl vm kept till\n   vmctl vm kept till --export 3 --to /mnt/usb\n   vmctl vm kept till --rm 3",
		Flags: []cli.Flag{
			&cli.Uint64Flag{Name: "export", Usage: "write raw images of the disks of this `EPOCH`", DefaultText: "none"},
			&cli.StringFlag{Name: "to", Usage: "the `DIRECTORY` for those images", Value: "."},
			&cli.Uint64Flag{Name: "rm", Usage: "remove the disks of this `EPOCH`, on either node", DefaultText: "none"},
		},
		Action: vmDiverged,
	}
}

func vmDiverged(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	if c.IsSet("export") && c.IsSet("rm") || c.IsSet("to") && !c.IsSet("export") {
		return usageErrorf(c, "use either --export, with or without --to, or --rm")
	}
	if c.IsSet("export") {
		return vmDivergedExport(c, args[0])
	}
	if c.IsSet("rm") {
		if err := agentClient(c).RemoveKept(c.Context, args[0], c.Uint64("rm"), false); err != nil {
			return err
		}
		return printResult(c, struct{}{}, func(w *tabwriter.Writer) {
			fmt.Fprintf(w, "removed the kept disks of %s, epoch %d\n", args[0], c.Uint64("rm"))
		})
	}
	v, err := agentClient(c).VM(c.Context, args[0])
	if err != nil {
		return err
	}
	diverged := append([]api.Kept{}, v.Kept...)
	return printResult(c, diverged, func(w *tabwriter.Writer) {
		if len(diverged) == 0 {
			fmt.Fprintf(w, "%s has no kept disks\n", args[0])
			return
		}
		fmt.Fprintln(w, "NODE\tEPOCH\tREPLICA\tSINCE\tSPACE\tPATH\tKEPT AS")
		for _, k := range diverged {
			fmt.Fprintf(w, "%s\t%d\t%s\t%s\t%s\t%s\t%s\n", k.Node, k.Epoch, ifElse(k.ReplicaComplete, "complete", "-"), k.Since.Local().Format(time.DateTime), formatBytes(k.Bytes), k.Path,
				ifElse(k.Blocks, ifElse(k.Inexact, "blocks, inexact", "blocks"), "images"))
		}
	})
}

func vmDivergedExport(c *cli.Context, name string) error {
	dir, err := filepath.Abs(c.String("to"))
	if err != nil {
		return err
	}
	live := isTerminal(c.App.ErrWriter)
	result, err := agentClient(c).ExportKept(c.Context, name, api.KeptExportOptions{Epoch: c.Uint64("export"), Directory: dir}, func(e api.KeptExport) error {
		if live {
			fmt.Fprintf(c.App.ErrWriter, "\r%-70s\r", ifElse(e.Done, "", fmt.Sprintf("%s of %s copied", formatBytes(e.DoneBytes), formatBytes(e.TotalBytes))))
		}
		return nil
	})
	if err != nil {
		return err
	}
	if !result.Exact {
		fmt.Fprintln(c.App.ErrWriter, "vmctl: warning: the images are not exact: they have the kept blocks, and the current content of all others; check their file systems")
	}
	return printResult(c, result, func(w *tabwriter.Writer) {
		for _, path := range result.Files {
			fmt.Fprintln(w, path)
		}
	})
}

func divergedDisksText(k api.Kept) string {
	return fmt.Sprintf("disks of epoch %d on %s since %s, %s, in %s", k.Epoch, k.Node, k.Since.Local().Format(time.DateTime), formatBytes(k.Bytes), k.Path)
}
