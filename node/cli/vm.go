package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"vmctl/node/api"
)

func vmCommand() *cli.Command {
	return commandGroup("vm", "create, run and inspect guests",
		vmCreateCommand(), vmSetCommand(), vmRenameCommand(), vmCloneCommand(),
		&cli.Command{Name: "ls", Usage: "list guests", Flags: []cli.Flag{selectorFlag()}, Action: vmList},
		&cli.Command{Name: "show", Usage: "show the state and the spec of a guest", ArgsUsage: "NAME", Action: vmShow},
		vmVerbCommand(api.Start, "start a guest and wait until it runs", forceFlag("skip the failover capacity check")),
		vmVerbCommand(api.Stop, "shut a guest down; kill it if it does not stop in time",
			&cli.DurationFlag{Name: "timeout", Value: time.Minute, Usage: "wait up to `TIME` for the guest to shut down, such as 30s"}),
		vmVerbCommand(api.Kill, "stop a guest immediately, like a power cut"),
		vmVerbCommand(api.Reset, "reset a guest, like its reset button"),
		vmVerbCommand(api.Pause, "pause a guest; it stays in memory"),
		vmVerbCommand(api.Unpause, "resume a paused guest"),
		&cli.Command{
			Name: "rm", Usage: "remove a stopped guest with its disks and its replica", ArgsUsage: "NAME",
			Flags:  []cli.Flag{forceFlag("stop the guest if it is running, and remove it even if the peer is unreachable")},
			Action: vmRemove,
		},
		vmSSHCommand(), vmTuneCommand(), vmConsoleCommand(), vmLogsCommand(), vmWaitCommand(), vmDivergedCommand(), vmRegisterCommand(), vmVerifyCommand(), vmDiskCommand(), vmNICCommand(), vmCDROMCommand(),
	)
}

func vmVerbCommand(verb api.LifecycleOperation, usage string, flags ...cli.Flag) *cli.Command {
	return &cli.Command{
		Name: string(verb), Usage: usage, ArgsUsage: "NAME", Flags: append(flags, selectorFlag()),
		Action: func(c *cli.Context) error {
			timeout, err := nonNegativeDuration(c, "timeout")
			if err != nil {
				return err
			}
			agent := agentClient(c)
			agent.Force = c.Bool("force")
			act := func(guest string) (api.VM, error) {
				v, err := agent.Act(c.Context, guest, verb, timeout)
				printWarnings(c, v.Warnings...)
				return v, err
			}
			if c.IsSet("label") {
				return actOnSelected(c, verb, act)
			}
			args, err := exactArgs(c, "NAME")
			if err != nil {
				return err
			}
			v, err := act(args[0])
			if err != nil {
				return err
			}
			return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s is %s on %s\n", v.Name, v.State, v.Owner) })
		},
	}
}

func vmList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	vms, err := selectGuests(c)
	if err != nil {
		return err
	}
	return printResult(c, vms, func(w *tabwriter.Writer) {
		if len(vms) == 0 {
			fmt.Fprintln(w, ifElse(c.IsSet("label"), "no guest matches", "no guests yet; see `vmctl vm create --help`"))
			return
		}
		printVMTable(w, vms)
	})
}

func printVMTable(w *tabwriter.Writer, vms []api.VM) {
	hasAddresses := slices.ContainsFunc(vms, func(v api.VM) bool { return len(v.Addresses) > 0 })
	hasLabels := slices.ContainsFunc(vms, func(v api.VM) bool { return len(v.Labels) > 0 })
	hasBackups := slices.ContainsFunc(vms, func(v api.VM) bool { return v.Backup != nil })
	fmt.Fprintf(w, "NAME\tSTATE\tOWNER\tEPOCH\tCPUS\tMEMORY\tPROTECTION%s%s\n", ifElse(hasAddresses, "\tADDRESS", ""), ifElse(hasBackups, "\tBACKUP", "")+ifElse(hasLabels, "\tLABELS", ""))
	for _, v := range vms {
		fmt.Fprintf(w, "%s\t%s\t%s\t%d\t%d\t%s\t%s", v.Name, ifElse(v.Template, "template", v.State), v.Owner, v.Epoch, v.CPUs, v.Memory, protectionText(v))
		if hasAddresses {
			fmt.Fprint(w, "\t", strings.Join(v.Addresses[:min(1, len(v.Addresses))], ""))
		}
		fmt.Fprintln(w, ifElse(hasBackups, "\t"+backupAgeText(v.Backup), "")+ifElse(hasLabels, "\t"+labelsText(v.Labels), ""))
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
		fmt.Fprintf(w, "description\t%s\n", singleLine(v.Description))
	}
	if len(v.Labels) > 0 {
		fmt.Fprintf(w, "labels\t%s\n", labelsText(v.Labels))
	}
	fmt.Fprintf(w, "owner\t%s, epoch %d\nprotection\t%s\n", v.Owner, v.Epoch, protectionText(v))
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
		if r.IgnoresFlushes {
			fmt.Fprintf(w, "flushes\tdo not reach the drive of %s until it is upgraded\n", r.Node)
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
	if v.Backup != nil {
		fmt.Fprintf(w, "backup\t%s\n", backupSummaryText(*v.Backup))
	}
	for _, d := range v.Disks {
		fmt.Fprintf(w, "disk\t%s, %s, in %s%s\n", d.Name, d.Format, d.Path, displacedText(d)+poolsText(d))
		if d.Warning != "" {
			fmt.Fprintf(w, "warning\t%s\n", d.Warning)
		}
	}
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
	case !a.Answers && strings.HasSuffix(a.Reason, "does not answer"):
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
	if yaml.Unmarshal(data, &plain) != nil {
		return ""
	}
	out, err := yaml.Marshal(plain)
	if err != nil {
		return ""
	}
	return string(out)
}

func vmRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	removal, err := agentClient(c).RemoveVM(c.Context, args[0], c.Bool("force"))
	if err != nil {
		return err
	}
	return printResult(c, removal, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s removed\n", args[0])
		for _, f := range removal.Deleted {
			fmt.Fprintf(w, "deleted\t%s\n", f)
		}
		for _, f := range removal.Left {
			fmt.Fprintf(w, "left\t%s\n", f)
		}
	})
}

func vmLogsCommand() *cli.Command {
	return &cli.Command{
		Name: "logs", Usage: "print the serial log of a guest", ArgsUsage: "NAME",
		Flags: []cli.Flag{&cli.BoolFlag{Name: "follow", Aliases: []string{"f"}, Usage: "keep printing new output until Ctrl-C", DisableDefaultText: true}},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NAME")
			if err != nil {
				return err
			}
			log, err := agentClient(c).Logs(c.Context, args[0], c.Bool("follow"))
			if err != nil {
				return err
			}
			defer log.Close()
			_, err = io.Copy(c.App.Writer, log)
			switch {
			case c.Context.Err() != nil:
				return nil
			case err != nil:
				return api.Errorf(api.Unreachable, "print the log of %s: %v", args[0], err)
			case c.Bool("follow"):
				return api.Errorf(api.Unreachable, "follow the log of %s: the agent closed the connection", args[0])
			}
			return nil
		},
	}
}

// reasonSuffix returns ": " followed by reason, or "" if reason is empty.
func reasonSuffix(reason string) string {
	if reason == "" {
		return ""
	}
	return ": " + reason
}
