package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// resyncProgressText formats the progress of a replica's resync, verification or seed, to be
// appended to the replica's state. It returns "" if none is running.
func resyncProgressText(r *api.Replica) string {
	if s := r.Seed; r.State == "synced" && s != nil {
		return ", copying to " + s.Node + " " + formatProgress(s.Progress, 0, s.RemainingSeconds)
	}
	if v := r.Verifying; r.State == "synced" && v != nil {
		return ", verifying " + formatProgress(v.Progress(), v.BytesPerSecond, v.RemainingSeconds)
	}
	if r.State != "resync" {
		return ""
	}
	if r.Bootable {
		return " of memory"
	}
	var rate int64
	if r.Resync != nil {
		rate = r.Resync.BytesPerSecond
	}
	return " " + formatProgress(r.Progress, rate, r.RemainingSeconds)
}

// protectionText summarizes a guest's protection level and the current state of its replication.
func protectionText(v api.VM) string {
	if f := v.Filling; v.Protection.Level == "none" && f != nil && f.Protection != "" {
		return fmt.Sprintf("none, %s once its disks are restored (%.0f %%)", f.Protection, 100*f.Progress)
	}
	if v.Protection.Level == "none" && v.Protection.Pending != "" {
		return "none, " + v.Protection.Pending + " as soon as possible"
	}
	if v.Protection.Level == "none" {
		return "none"
	}
	parts := []string{v.Protection.Level}
	if v.Protection.Durable {
		parts = append(parts, "durable")
	}
	isBorrowed := v.Protection.Configured != ""
	if isBorrowed {
		parts = []string{v.Protection.Configured, "migrating"}
	}
	if v.Replica != nil && v.Replica.State == "none" { // "none" alone would read as a protection level
		parts = append(parts, "no usable replica"+resyncProgressText(v.Replica))
	} else if v.Replica != nil {
		parts = append(parts, v.Replica.State+resyncProgressText(v.Replica))
	} else if v.Protection.State != api.ProtectionUnknown {
		parts = append(parts, v.Protection.State)
	}
	if v.Replica != nil && v.Protection.State == api.ProtectionBlocked {
		parts = append(parts, v.Protection.State)
	}
	if v.Covered() == "restart" && v.Protection.Resumes() && !isBorrowed {
		parts = append(parts, "now only restart")
	}
	if v.Protection.AwaitsDurability() {
		parts = append(parts, "now only plain resume")
	}
	if v.RPOSeconds != nil && !isBorrowed {
		parts = append(parts, fmt.Sprintf("RPO %s", formatSeconds(*v.RPOSeconds)))
	}
	if p := v.Protection; p.OutputBlocked {
		parts = append(parts, "SILENT (--degraded hold)")
	} else if p.Output != nil && !p.Durable {
		parts = append(parts, "output buffered "+outputDelayText(*p.Output, "nothing sent yet"))
	}
	if p := v.Protection; p.FastFailoverInForce {
		parts = append(parts, "fast failover")
	} else if p.FastFailoverReason != "" && p.Level == "ft" && v.State == "running" {
		parts = append(parts, "no fast failover ("+p.FastFailoverReason+")")
	}
	return strings.Join(parts, ", ")
}

func durableText(p api.Protection) string {
	switch {
	case p.DurableInForce && p.Output != nil:
		return "in force; output that follows a flush is held " + outputDelayText(*p.Output, "none so far")
	case p.Now == specs.ProtectResume:
		return "not in force, because output is not held yet; a failover could lose commits"
	case p.Now == specs.ProtectRestart:
		return "not in force; a failover would boot the guest, with all its commits"
	}
	return "not in force, because the guest cannot fail over"
}

func outputDelayText(o api.OutputBufferingStats, ifNone string) string {
	if o.P99MS == 0 && o.DroppedBytes == 0 {
		return "(" + ifNone + ")"
	}

	text := fmt.Sprintf("for %.0f ms (p99 %.0f ms)", o.MedianMS, o.P99MS)
	if o.DroppedBytes > 0 {
		text += ", " + formatBytes(o.DroppedBytes) + " dropped"
	}
	return text
}

func replicaHost(v api.VM) string {
	if v.Protection.Level == specs.ProtectNone {
		return "-"
	}
	return cmp.Or(cmp.Or(v.Replica, new(api.Replica)).Node, cmp.Or(v.Redundancy, new(api.Redundancy)).Partner, "-")
}

func printVMTable(w *tabwriter.Writer, vms []api.VM) {
	hasAddresses := slices.ContainsFunc(vms, func(v api.VM) bool { return len(v.Addresses) > 0 })
	hasLabels := slices.ContainsFunc(vms, func(v api.VM) bool { return len(v.Labels) > 0 })
	hasBackups := slices.ContainsFunc(vms, func(v api.VM) bool { return v.Backup != nil })
	hasPending := slices.ContainsFunc(vms, func(v api.VM) bool { return len(v.Pending) > 0 })
	fmt.Fprintf(w, "NAME\tSTATE\tOWNER\tEPOCH\tCPUS\tMEMORY\tREPLICA\tPROTECTION%s%s\n",
		ifElse(hasAddresses, "\tADDRESS", ""), ifElse(hasBackups, "\tBACKUP", "")+ifElse(hasLabels, "\tLABELS", "")+ifElse(hasPending, "\tPENDING", ""))
	for _, v := range vms {
		fmt.Fprintf(w, "%s\t%s\t%s\t%d\t%d\t%s\t%s\t%s",
			v.Name, ifElse(v.Template, "template", v.State), v.Owner, v.Epoch, v.CPUs, v.Memory, replicaHost(v), protectionText(v))
		if hasAddresses {
			fmt.Fprint(w, "\t", strings.Join(v.Addresses[:min(1, len(v.Addresses))], ""))
		}
		fmt.Fprint(w, ifElse(hasBackups, "\t"+backupAgeText(v.Backup), "")+ifElse(hasLabels, "\t"+shortCell(labelsText(v.Labels)), ""))
		fmt.Fprintln(w, ifElse(hasPending, "\t"+shortCell(pendingKeys(v)), ""))
	}
}

func vmShow(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	v, err := agentClient(c).VM(c.Context, args[0])
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) { printVM(w, v) })
}

func printVM(w *tabwriter.Writer, v api.VM) {
	fmt.Fprintf(w, "name\t%s\nuuid\t%s\nstate\t%s\n", v.Name, v.UUID, v.State)
	if v.Reason != "" {
		fmt.Fprintf(w, "reason\t%s\n", v.Reason)
	}
	if v.Description != "" {
		fmt.Fprintf(w, "description\t%s\n", tableCell(v.Description))
	}
	if len(v.Labels) > 0 {
		fmt.Fprintf(w, "labels\t%s\n", labelsText(v.Labels))
	}
	if v.Locked {
		fmt.Fprintln(w, "locked\tagainst removal")
	}
	fmt.Fprintf(w, "owner\t%s, epoch %d\nprotection\t%s\n", v.Owner, v.Epoch, protectionText(v))
	if v.Protection.Durable && v.Protection.Now != "" { // only the owner of a running guest knows
		fmt.Fprintf(w, "durable\t%s\n", durableText(v.Protection))
	}
	if p := v.Protection; p.Level == specs.ProtectResume && !p.Durable && p.Configured == "" {
		fmt.Fprintln(w, "durable\toff; a failover loses the commits since the last checkpoint")
	}
	if p := v.Protection; p.FastFailover {
		fmt.Fprintf(w, "fast failover\t%s\n", ifElse(p.FastFailoverInForce, "in force", "not in force"+reasonSuffix(p.FastFailoverReason)))
	}
	fmt.Fprintf(w, "lease\t%s\n", leaseText(v.Lease))
	if k := v.Checkpoint; k != nil {
		fmt.Fprintf(w, "checkpoint\t%d of epoch %d at %s, guest paused %.1f ms, %s\n", k.Sequence, k.Epoch,
			k.Time.Local().Format(time.TimeOnly), k.PauseMS, formatBytes(k.Bytes))
	}
	if p := v.Protection; p.DirtyTrackingReason != "" {
		fmt.Fprintf(w, "dirty pages\t%s: every checkpoint reads all memory in use while the guest is paused; %s\n", p.DirtyTracking, p.DirtyTrackingReason)
	} else if p.DirtyTracking != "" {
		fmt.Fprintf(w, "dirty pages\t%s\n", p.DirtyTracking)
	}
	if v.CPUModel != "" {
		fmt.Fprintf(w, "cpu model\t%s\n", v.CPUModel)
	}
	if v.Virtio != "" {
		fmt.Fprintf(w, "virtio\t%s\n", v.Virtio)
	}
	if v.Protection.Strain != "" {
		fmt.Fprintf(w, "strain\t%s\n", v.Protection.Strain)
	}
	if r := v.Replica; r != nil {
		fmt.Fprintf(w, "replica\ton %s, %s%s%s\n", r.Node, r.State, resyncProgressText(r), reasonSuffix(r.Reason))
		if r.State == "resync" && r.Resync != nil && r.Resync.Reason != "" {
			fmt.Fprintf(w, "full resync\t%s\n", r.Resync.Reason)
		}
		if log := r.ActivityLog; log != nil && log.Reason != "" {
			fmt.Fprintf(w, "activity log\tnone: %s\n", log.Reason)
		} else if log != nil {
			fmt.Fprintf(w, "activity log\t%s hot, limit %s\n", formatBytes(log.HotBytes), formatBytes(log.LimitBytes))
		}
		if r.Trial != nil && r.Trial.State != api.TrialLoads {
			fmt.Fprintf(w, "resume\t%s\n", r.Trial.Why())
		}
		if r.Standby != "" {
			fmt.Fprintf(w, "standby\ton %s, %s%s\n", r.Node, r.Standby, reasonSuffix(r.StandbyReason))
		}
		if r.Fallback != nil {
			fmt.Fprintf(w, "fallback\t%s\n", fallbackText(*r.Fallback))
		}
		fmt.Fprintf(w, "verified\t%s\n", lastVerifiedText(v.Verified))
	}
	if g := v.DR; g != nil {
		fmt.Fprintf(w, "other site\t%s%s, copy %s, %s\n", ifElse(g.Here, "", "it runs at "), g.Site, copyAgeText(*g), tableCell(drStateText(*g)+reasonSuffix(g.Problem)))
	}
	if v.Backup != nil {
		fmt.Fprintf(w, "backup\t%s\n", backupSummaryText(*v.Backup))
	}
	for _, d := range v.Disks {
		fmt.Fprintf(w, "disk\t%s, %s, in %s%s\n", d.Name, d.Format, d.Path, diskSizeText(d)+displacedText(d)+poolsText(d))
		if d.Warning != "" {
			fmt.Fprintf(w, "warning\t%s\n", d.Warning)
		}
	}
	printPending(w, v)
	for _, d := range v.Devices {
		fmt.Fprintf(w, "device\t%s\n", guestDeviceText(d))
	}
	if f := v.Filling; f != nil {
		fmt.Fprintf(w, "filling\t%.0f %% of its disks are local, the rest is streaming from backup %s in %s\n", 100*f.Progress, shortID(f.Backup), f.Place)
	}
	for _, k := range v.Kept {
		fmt.Fprintf(w, "diverged\t%s\n", divergedDisksText(k))
	}
	if len(v.Addresses) > 0 {
		fmt.Fprintf(w, "addresses\t%s\n", strings.Join(v.Addresses, ", "))
	}
	for _, d := range v.Dropped {
		fmt.Fprintf(w, "dropped\t%s on NIC %d: %s\n", pluralize(int(d.Frames), "frame"), d.NIC, d.Cause)
	}
	if a := v.GuestAgent; a != nil {
		fmt.Fprintf(w, "guest agent\t%s\n", guestAgentText(a))
	}
	if v.PID != 0 {
		fmt.Fprintf(w, "process\t%d\nqmp socket\t%s\n", v.PID, v.QMPSocket)
	}
	if v.VNCSocket != "" {
		fmt.Fprintf(w, "screen\tvnc, %s\n", v.VNCSocket)
	}
	if v.SerialLog != "" {
		fmt.Fprintf(w, "serial log\t%s\n", v.SerialLog)
	}
	w.Flush()
	if v.Spec != nil {
		fmt.Fprintf(w, "\n%s", specText(v.Spec))
	}
}

func guestAgentText(a *api.GuestAgent) string {
	switch {
	case !a.Answers && a.Reason == "":
		return "not asked yet"
	case a.TimedOut:
		return "does not answer"
	case !a.Answers:
		return "does not answer: " + a.Reason
	case a.ClockBehindSeconds != nil && *a.ClockBehindSeconds < 0:
		return fmt.Sprintf("answers, its clock is %.2f s ahead", -*a.ClockBehindSeconds)
	case a.ClockBehindSeconds != nil:
		return fmt.Sprintf("answers, its clock is %.2f s behind", *a.ClockBehindSeconds)
	}
	return "answers"
}

// specText formats a spec as the YAML that `vm create -f` reads.
func specText(spec any) string {
	data, err := json.Marshal(spec)
	if err != nil {
		return ""
	}
	var plain any
	if document, err := parse.OnlyDocument(data); err != nil || document.Root().Decode(&plain) != nil {
		return ""
	}
	out, err := yaml.Marshal(plain)
	if err != nil {
		return ""
	}
	return string(out)
}
