package cli

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmDivergedCommand() *cli.Command {
	return &cli.Command{
		Name: "diverged", ArgsUsage: "NAME",
		Usage: "list, export or remove the diverged disks that a former owner kept after a failover",
		Description: "When a failed host returns after a failover, it keeps the guest's disks as it last wrote them.\n" +
			"These diverged disks may contain writes that the new owner never received. If the REPLICA column\n" +
			"shows \"complete\", these are only the writes made after the last checkpoint. If it shows\n" +
			"\"overwritten\", they are the replica as it was before it followed an edit, a verification or a crash.\n\n" +
			"Raw disks are reused in place as the new replica, and only the differing blocks are kept.\n" +
			"--export rebuilds full images from these blocks, on the node that holds them. Unless they are\n" +
			"the only copy of some writes, they stay exact only up to a size, and until the guest runs there.\n\n" +
			"Once the guest's replica is complete again, vmctl keeps the diverged disks of the two newest\n" +
			"epochs (kept-copies in the config file). Those that `vmctl status` lists may be the only copy\n" +
			"of some writes, and stay until you remove them, unless kept-for is set. Each removal is\n" +
			"recorded in the event log.",
		Flags: []cli.Flag{
			&cli.Uint64Flag{Name: "export", Usage: "export the disks of `EPOCH` as raw images", DefaultText: "none"},
			&cli.StringFlag{Name: "to", Usage: "write the exported images to `DIRECTORY`", Value: "."},
			&cli.Uint64Flag{Name: "rm", Usage: "remove the disks of `EPOCH`, on whichever node holds them", DefaultText: "none"},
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
			fmt.Fprintf(w, "removed the diverged disks of %s, epoch %d\n", args[0], c.Uint64("rm"))
		})
	}
	v, err := agentClient(c).VM(c.Context, args[0])
	if err != nil {
		return err
	}
	diverged := append([]api.DivergedDisks{}, v.Kept...)
	return printResult(c, diverged, func(w *tabwriter.Writer) {
		if len(diverged) == 0 {
			fmt.Fprintf(w, "%s has no diverged disks\n", args[0])
			return
		}
		fmt.Fprintln(w, "NODE\tEPOCH\tREPLICA\tSINCE\tSPACE\tPATH\tSTORED AS")
		for _, k := range diverged {
			fmt.Fprintf(w, "%s\t%d\t%s\t%s\t%s\t%s\t%s\n", k.Node, k.Epoch, ifElse(k.OfReplica, "overwritten", ifElse(k.ReplicaComplete, "complete", "-")),
				k.Since.Local().Format(time.DateTime), formatBytes(k.Bytes), k.Path,
				ifElse(k.Blocks, "blocks", "images")+ifElse(k.Inexact, ", inexact", ""))
		}
	})
}

func vmDivergedExport(c *cli.Context, name string) error {
	dir, err := filepath.Abs(c.String("to"))
	if err != nil {
		return err
	}
	line := newProgressLine(c)
	options := api.DivergedExportOptions{Epoch: c.Uint64("export"), Directory: dir}
	result, err := agentClient(c).ExportKept(c.Context, name, options, func(e api.DivergedExportProgress) error {
		line.Set(fmt.Sprintf("%s of %s copied", formatBytes(e.DoneBytes), formatBytes(e.TotalBytes)))
		return nil
	})
	line.Clear()
	if err != nil {
		return err
	}
	if !result.Exact {
		printWarnings(c, "the images are not exact: only the saved blocks have their old contents. All others are as in this node's present copy "+
			"of the disk, or zero if it has none; check the file systems")
	}
	return printResult(c, result, func(w *tabwriter.Writer) {
		for _, path := range result.Files {
			fmt.Fprintln(w, path)
		}
	})
}

func divergedDisksText(k api.DivergedDisks) string {
	return fmt.Sprintf("%s on %s since %s, %s, in %s", ifElse(k.OfReplica, "overwritten replica", "disks"),
		k.Node, k.Since.Local().Format(time.DateTime), formatBytes(k.Bytes), k.Path)
}

func vmVerifyCommand() *cli.Command {
	return &cli.Command{
		Name: "verify", Usage: "verify a running guest's replica against its disks and memory, and repair it", ArgsUsage: "NAME",
		Description: "The nodes compare hashes of all disk data and memory. A replica that differs is marked outdated\nuntil it is repaired. " +
			"The exit code is 0 if the replica matched, and 1 if it needed repair.\n\n" +
			"With --output json, progress and result are printed as one JSON object per line.",
		Action: vmVerify,
	}
}

func vmVerify(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	lines, line := json.NewEncoder(c.App.Writer), newProgressLine(c)
	v, err := agentClient(c).Verify(c.Context, args[0], func(v api.ReplicaVerification) error {
		if isJSONOutput(c) {
			return lines.Encode(v)
		}
		line.Set(verifyProgress(v))
		return nil
	})
	line.Clear()
	if err != nil {
		return err
	}
	if !isJSONOutput(c) {
		if _, err := fmt.Fprintf(c.App.Writer, "%s: %s\n", v.VM, verifiedText(v)); err != nil {
			return err
		}
	}
	if v.State == api.VerifyRepaired {
		return api.Errorf(api.Failed, "the replica of %s differed from the guest and was repaired", v.VM).
			WithHint("`vmctl events --vm %s` shows where. Check the disks and the memory of its owner and its partner for faults. "+
				"Backups that were read from the replica may have the same damage, so run `vmctl backup run %[1]s`.", v.VM)
	}
	return nil
}

func verifyProgress(v api.ReplicaVerification) string {
	if v.State == api.VerifyRepairing {
		return fmt.Sprintf("the replica of %s differs and is being repaired: %s sent", v.VM, formatBytes(v.RepairedBytes))
	}
	if v.MemoryComparedBytes > 0 {
		return fmt.Sprintf("%s: %s of memory compared", v.VM, formatBytes(v.MemoryComparedBytes))
	}
	return fmt.Sprintf("%s: %s of %s compared, %s", v.VM, formatBytes(v.ComparedBytes-v.HoleBytes), formatBytes(v.TotalBytes-v.HoleBytes),
		formatProgress(v.Progress(), v.BytesPerSecond, v.RemainingSeconds))
}

// verifiedText formats the result of a verification.
func verifiedText(v api.ReplicaVerification) string {
	text := fmt.Sprintf("%s, %s compared", v.State, formatBytes(v.ComparedBytes))
	if v.State == api.VerifyRepaired {
		text = fmt.Sprintf("the replica differed, %s repaired", formatBytes(v.RepairedBytes+v.MemoryDifferedBytes))
	}
	if v.MemoryComparedBytes > 0 {
		text += fmt.Sprintf(", %s of memory compared", formatBytes(v.MemoryComparedBytes))
	}
	if v.UnsettledBytes > 0 {
		text += fmt.Sprintf(", %s not checked because the guest kept writing there", formatBytes(v.UnsettledBytes))
	}
	return text
}

// lastVerifiedText formats the time and result of the last verification for `vm show`.
func lastVerifiedText(v *api.ReplicaVerification) string {
	if v == nil {
		return "never"
	}
	return v.Time.Local().Format(time.DateTime) + ", " + verifiedText(*v)
}
