package cli

import (
	"bufio"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// exportCommand returns `vmctl export`.
func exportCommand() *cli.Command {
	return &cli.Command{
		Name: "export", Usage: "write a guest to one file, for another site or hypervisor, or to a disk", ArgsUsage: "VM [FILE]",
		Description: "The file has all that the guest is made of: hardware, disks, boot files, and its memory if it runs. It runs on.\n" +
			"The file is called FILE.part until it is complete. After a failure, or Ctrl-C, the same command goes on with it.\n\n" +
			"With a --format of other hypervisors it has no memory: ova is the whole guest, and qcow2, vmdk and vhdx are a disk.\n\n" +
			"Examples:\n   vmctl export till /mnt/usb/till.vmctl\n   vmctl export till till.vmctl --snapshot before-upgrade\n   vmctl export till till.ova\n   vmctl export till --to-disk /dev/sdc",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "snapshot", Usage: "the guest as it was in this `SNAPSHOT`, not as it is now"},
			&cli.BoolFlag{Name: "no-memory", Usage: "write the disks only: the guest boots when it is imported", DisableDefaultText: true},
			&cli.StringFlag{Name: "format", Usage: "`FORMAT` of the file: vmctl, ova, qcow2, vmdk or vhdx; default: as its name ends, or vmctl"},
			&cli.StringFlag{Name: "disk", Usage: "write this `DISK`, if the guest has several and the format takes one"},
			&cli.StringFlag{Name: "to-disk", Usage: "write a disk of the guest to this `DEVICE` of the host in place of a file, so that a machine can start from it"},
			&cli.BoolFlag{Name: "force", Usage: "with --to-disk: do not ask before what is on the device is replaced", DisableDefaultText: true},
		},
		Action: exportGuest,
	}
}

func transferProgress(c *cli.Context) (onProgress func(api.ExportWork) error, done func()) {
	var line *progressLine
	if !isJSONOutput(c) {
		line = newProgressLine(c.App.ErrWriter)
	}
	return func(w api.ExportWork) error {
		text := snapshotProgressText(w.SnapshotWork)
		if w.RemainingSeconds > 0 {
			text += fmt.Sprintf(", %s left", formatSeconds(w.RemainingSeconds))
		}
		line.Set(text)
		return nil
	}, func() { line.Set("") }
}

// absTransferPath makes an export or import path absolute, because the agent has a different
// working directory. An empty path stays empty.
func absTransferPath(file string) string {
	absolute, err := filepath.Abs(file)
	if err != nil || file == "" {
		return file
	}
	return absolute
}

// exportNameProblem explains why file is not a usable export destination, for example because its
// extension suggests a format that vmctl does not write. It returns "" if the name is fine.
func exportNameProblem(file, format string) string {
	if strings.HasSuffix(file, "/") {
		return fmt.Sprintf("%s is a directory by its name; give a file in it, such as %[1]sguest.vmctl", file)
	}
	if file == "-" {
		return "vmctl writes to no pipe; give a file"
	}
	unsupported := []string{".gz", ".xz", ".zst", ".zip", ".tar", ".vdi", ".vhd", ".ovf", ".raw", ".img", ".qcow", ".vma"}
	if ext := strings.ToLower(filepath.Ext(file)); format == "" && slices.Contains(unsupported, ext) {
		return fmt.Sprintf("vmctl writes no %s files; end the name in one of %s, or give --format", ext, strings.Join(api.ExportFormats, ", "))
	}
	return ""
}

func exportGuest(c *cli.Context) error {
	names := []string{"VM", "FILE"}
	if c.IsSet("to-disk") {
		names = names[:1]
	}
	args, err := exactArgs(c, names...)
	if err != nil {
		return err
	}
	for _, flag := range []string{"snapshot", "format", "disk", "to-disk"} {
		if c.IsSet(flag) && c.String(flag) == "" {
			return usageErrorf(c, "--%s is empty; leave the flag out for the default", flag)
		}
	}
	options := api.ExportOptions{Snapshot: c.String("snapshot"), NoMemory: c.Bool("no-memory"), Format: c.String("format"), Disk: c.String("disk"), Device: absTransferPath(c.String("to-disk"))}
	if options.Device != "" {
		if options.Format != "" {
			return usageErrorf(c, "--format is for a file, and --to-disk writes none")
		}
		return exportDevice(c, args[0], options)
	}
	if c.Bool("force") {
		return usageErrorf(c, "--force is only for --to-disk: a file is never replaced")
	}
	if why := exportNameProblem(args[1], options.Format); why != "" {
		return usageErrorf(c, "%s", why)
	}
	if options.Path, err = filepath.Abs(args[1]); err != nil {
		return err
	}
	if ext := strings.TrimPrefix(strings.ToLower(filepath.Ext(options.Path)), "."); options.Format == "" && slices.Contains(api.ExportFormats, ext) && ext != api.ExportVmctl {
		options.Format = ext
	}
	if options.Format != "" && !slices.Contains(api.ExportFormats, options.Format) {
		return usageErrorf(c, "--format %q: use one of %s", options.Format, strings.Join(api.ExportFormats, ", "))
	}
	if allDisks := options.Format == "" || options.Format == api.ExportVmctl || options.Format == api.ExportOVA; allDisks && options.Disk != "" {
		return usageErrorf(c, "--disk is for the formats that take one disk: qcow2, vmdk and vhdx")
	}
	onProgress, done := transferProgress(c)
	work, err := agentClient(c).ExportGuest(c.Context, args[0], options, onProgress)
	done()
	if err != nil {
		return err
	}
	printSnapshotWarnings(c, work.SnapshotWork)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s is in %s, as it was at %s\n", work.Guest.VM, options.Path, work.Guest.Time.Local().Format(time.DateTime))
	})
}

// exportDevice writes a guest's disk to a block device. Without --force it first shows the device's
// contents and asks for confirmation.
func exportDevice(c *cli.Context, vm string, options api.ExportOptions) error {
	onProgress, done := transferProgress(c)
	work, err := agentClient(c).ExportGuest(c.Context, vm, options, onProgress)
	done()
	if err != nil {
		return err
	}
	d := work.Device
	if d == nil {
		return api.Errorf(api.Failed, "the agent does not say what is on %s", options.Device)
	}
	if !c.Bool("force") {
		fmt.Fprintf(c.App.ErrWriter, "%s: %s, %s\n", d.Path, ifElse(d.Name != "", d.Name, "a disk without a name"), formatBytes(d.Size))
		for _, line := range d.Contents {
			fmt.Fprintf(c.App.ErrWriter, "   %s\n", line)
		}
		if len(d.Contents) == 0 {
			fmt.Fprintln(c.App.ErrWriter, "   nothing that is known")
		}
		if !isTerminal(c.App.Reader) || !isTerminal(c.App.ErrWriter) {
			return api.Errorf(api.Unsafe, "all that is on %s would be replaced, and nobody is there to be asked", d.Path).WithHint("If that is meant, give --force.")
		}
		fmt.Fprintf(c.App.ErrWriter, "All of it is replaced by %s. Go on? [y/N] ", vm)
		answer, _ := bufio.NewReader(c.App.Reader).ReadString('\n')
		if answer = strings.ToLower(strings.TrimSpace(answer)); answer != "y" && answer != "yes" {
			return api.Errorf(api.Failed, "nothing was written to %s", d.Path)
		}
	}
	options.Replace = d.Mark
	onProgress, done = transferProgress(c)
	work, err = agentClient(c).ExportGuest(c.Context, vm, options, onProgress)
	done()
	if err != nil {
		return err
	}
	printSnapshotWarnings(c, work.SnapshotWork)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s is on %s, as it was at %s\n", vm, d.Path, work.Guest.Time.Local().Format(time.DateTime))
	})
}
