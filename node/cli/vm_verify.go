package cli

import (
	"encoding/json"
	"fmt"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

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
			WithHint("`vmctl events --vm %s` shows where. Check the disks and the memory of both hosts for faults. "+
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
