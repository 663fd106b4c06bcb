package cli

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func exportCommand() *cli.Command {
	return &cli.Command{
		Name: "export", Usage: "export a guest to a file, for another site or hypervisor, or to a physical disk", ArgsUsage: "VM [FILE]",
		Description: "The file contains the complete guest: hardware settings, disks, boot files and, if the guest is\n" +
			"running, its memory. The guest keeps running.\n" +
			"\n" +
			"The file is named FILE.part until it is complete. After a failure or Ctrl-C, run the same\n" +
			"command again. It resumes an export in the format vmctl.\n" +
			"\n" +
			"The formats of other hypervisors do not include memory: ova holds the whole guest, and qcow2,\n" +
			"vmdk and vhdx hold a single disk.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "snapshot", Usage: "export `SNAPSHOT` instead of the guest's current state"},
			&cli.BoolFlag{Name: "no-memory", Usage: "export without memory; the guest boots when it is imported", DisableDefaultText: true},
			&cli.StringFlag{Name: "format", Usage: "file `FORMAT`: vmctl, ova, qcow2, vmdk or vhdx; default: the file's extension, or vmctl"},
			&cli.StringFlag{Name: "disk", Usage: "`DISK` to export, if the guest has several and the format holds only one"},
			&cli.StringFlag{Name: "to-disk", Usage: "write a guest disk to the host's block `DEVICE` instead of a file, to boot a machine from it"},
			forceFlag("with --to-disk: overwrite the device without asking"),
		},
		Action: exportGuest,
	}
}

// transferProgress returns a callback that shows the progress and time left of an export or import
// on a terminal, and a function that clears the progress line.
func transferProgress(c *cli.Context) (onProgress func(api.ImportExportProgress) error, done func()) {
	line := newProgressLine(c)
	return func(w api.ImportExportProgress) error {
		line.Set(snapshotProgressText(w.SnapshotProgress) + remainingText(w.RemainingSeconds))
		return nil
	}, line.Clear
}

// exportNameProblem explains why file is not a usable export destination, for example because its
// extension suggests a format that vmctl does not write. It returns "" if the name is fine.
func exportNameProblem(file, format string) string {
	if strings.HasSuffix(file, "/") {
		return fmt.Sprintf("%s names a directory; give a file name, such as %[1]sguest.vmctl", file)
	}
	if file == "-" {
		return "cannot export to standard output; give a file name"
	}
	unsupported := []string{".gz", ".xz", ".zst", ".zip", ".tar", ".vdi", ".vhd", ".ovf", ".raw", ".img", ".qcow", ".vma"}
	if ext := strings.ToLower(filepath.Ext(file)); format == "" && slices.Contains(unsupported, ext) {
		return fmt.Sprintf("cannot export to %s files; use one of the extensions %s, or give --format", ext, strings.Join(api.ExportFormats, ", "))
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
	if err := rejectEmpty(c, "snapshot", "format", "disk", "to-disk"); err != nil {
		return err
	}
	options := api.ExportOptions{
		Snapshot: c.String("snapshot"), NoMemory: c.Bool("no-memory"), Format: c.String("format"),
		Disk: c.String("disk"), Device: absPath(c.String("to-disk")),
	}
	if options.Device != "" {
		if options.Format != "" {
			return usageErrorf(c, "--format applies only to files and cannot be used with --to-disk")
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
	ext := strings.TrimPrefix(strings.ToLower(filepath.Ext(options.Path)), ".")
	if options.Format == "" && slices.Contains(api.ExportFormats, ext) && ext != api.ExportVmctl {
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
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s exported to %s, as of %s\n", work.Guest.VM, options.Path, work.Guest.Time.Local().Format(time.DateTime))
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
		return api.Errorf(api.Failed, "the agent did not report the contents of %s", options.Device)
	}
	if !c.Bool("force") {
		fmt.Fprintf(c.App.ErrWriter, "%s: %s, %s\n", d.Path, ifElse(d.Name != "", d.Name, "unnamed disk"), formatBytes(d.Size))
		for _, line := range d.Contents {
			fmt.Fprintf(c.App.ErrWriter, "   %s\n", line)
		}
		if len(d.Contents) == 0 {
			fmt.Fprintln(c.App.ErrWriter, "   no recognized contents")
		}
		if !isTerminal(c.App.Reader) || !isTerminal(c.App.ErrWriter) {
			return api.Errorf(api.Unsafe, "all data on %s would be overwritten, and there is no terminal to ask for confirmation", d.Path).
				WithHint("To overwrite the device, use --force.")
		}
		fmt.Fprintf(c.App.ErrWriter, "All data on this device will be overwritten with %s. Continue? [y/N] ", vm)
		if !readConfirmation(c.App.Reader) {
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
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s written to %s, as of %s\n", vm, d.Path, work.Guest.Time.Local().Format(time.DateTime))
	})
}
