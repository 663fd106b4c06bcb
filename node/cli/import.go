package cli

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
)

// importCommand returns `vmctl import`.
func importCommand() *cli.Command {
	return &cli.Command{
		Name: "import", Usage: "make a guest of a file, also of one from another hypervisor", ArgsUsage: "FILE|DIR|URL|ssh://root@HOST",
		Description: "A guest that `vmctl export` wrote has its name, UUID and addresses, and goes on where it was: it must not\n" +
			"run on at the other site.\n\n" +
			"Others come as OVA, OVF, .vmx, .vbox, libvirt's XML or Proxmox VE's .conf, with their disks beside, or as one\n" +
			"disk: VMDK, VHD, VHDX, VDI, qcow2 or raw. What a guest cannot have here is listed before anything is copied.\n\n" +
			"A running Linux machine is copied over ssh, for which root of this host needs a key there: first all of its\n" +
			"disks, and then what has changed, for which its file systems stand still.\n\n" +
			"Examples:\n   vmctl import /mnt/usb/till.vmctl --dry-run\n   vmctl import till.vmctl --name till-test --start\n   vmctl import web.ova --bridge br0 --start\n   vmctl import ssh://root@old-server --name web",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "name", Usage: "call the guest `NAME`; one that vmctl exported becomes another, with a UUID and addresses of its own"},
			&cli.StringFlag{Name: "guest", Usage: "import the guest that is called `NAME` in an OVF with several (a vApp)"},
			&cli.StringFlag{Name: "checksum", Usage: "`SUM` of a file that is fetched, as sha256:... or sha512:...", DefaultText: "the one published beside it"},
			&cli.BoolFlag{Name: "start", Usage: "start the guest, also if it was off", DisableDefaultText: true},
			&cli.BoolFlag{Name: "no-memory", Usage: "use the disks only: the guest is off, and boots", DisableDefaultText: true},
			&cli.StringFlag{Name: "bridge", Usage: "have the network cards of a guest from elsewhere on this `BRIDGE` of the host; default: one called as there"},
			&cli.IntFlag{Name: "cpus", Usage: "give a guest from elsewhere this `NUMBER` of CPUs", DefaultText: "as many as it had"},
			&cli.StringFlag{Name: "memory", Usage: "give a guest from elsewhere this `SIZE` of memory, such as 4G; default: as much as it had"},
			&cli.StringFlag{Name: "disk-dir", Usage: "a `DIR` in which the description of a guest may name disks, beside its own directory"},
			&cli.StringSliceFlag{Name: "disk", Usage: "copy only this `DEVICE` of a running machine, such as /dev/sda; can be repeated"},
			&cli.BoolFlag{Name: "force", Usage: "skip the checks of failover capacity and disk space", DisableDefaultText: true},
			&cli.BoolFlag{Name: "dry-run", Usage: "only say what is in the file, and whether it can be made here", DisableDefaultText: true},
		},
		Action: importGuest,
	}
}

func importGuest(c *cli.Context) error {
	args, err := exactArgs(c, "FILE")
	if err != nil {
		return err
	}
	for _, flag := range []string{"name", "guest", "bridge", "disk-dir", "memory"} {
		if c.IsSet(flag) && c.String(flag) == "" {
			return usageErrorf(c, "--%s is empty; leave the flag out for the default", flag)
		}
	}
	path, isP2V := args[0], strings.HasPrefix(args[0], "ssh://")
	switch {
	case c.IsSet("checksum") && !isHTTPURL(path):
		return usageErrorf(c, "--checksum is for a file that is fetched")
	case strings.Contains(path, "://") && !isP2V && !isHTTPURL(path):
		return usageErrorf(c, "%s: download it first, and name the file", path)
	case isP2V && c.Bool("start"):
		return usageErrorf(c, "--start is not for a running machine: switch that off first, and then use `vmctl vm start`")
	case !isP2V && c.IsSet("disk"):
		return usageErrorf(c, "--disk is only for a running machine: ssh://root@HOST")
	case isHTTPURL(path):
		if path, err = downloadImage(c, api.ImageOptions{URL: path, Checksum: c.String("checksum")}); err != nil {
			return err
		}
	case !isP2V:
		if path, err = filepath.Abs(path); err != nil {
			return err
		}
	}
	options := api.ImportOptions{
		Path: path, Name: c.String("name"), Start: c.Bool("start"), NoMemory: c.Bool("no-memory"), Force: c.Bool("force"), DryRun: c.Bool("dry-run"),
		Guest: c.String("guest"), Bridge: c.String("bridge"), DiskDir: absTransferPath(c.String("disk-dir")), Devices: c.StringSlice("disk"), CPUs: c.Int("cpus"),
	}
	if c.IsSet("cpus") && options.CPUs < 1 {
		return usageErrorf(c, "--cpus %d: use more than 0", options.CPUs)
	}
	if c.IsSet("memory") {
		size, err := vm.ParseSize(c.String("memory"))
		if err != nil || size <= 0 {
			return usageErrorf(c, "--memory: %v", cmp.Or(err, errors.New("use more than 0")))
		}
		options.Memory = int64(size)
	}
	showProgress, done := transferProgress(c)
	planPrinted := false
	onProgress := func(w api.ExportWork) error {
		if w.Foreign != nil && !planPrinted && !isJSONOutput(c) {
			planPrinted = true
			lines := tabwriter.NewWriter(sanitizeOutput(c.App.ErrWriter), 0, 4, 2, ' ', 0)
			printImportPlan(lines, w)
			if err := lines.Flush(); err != nil {
				return err
			}
		}
		return showProgress(w)
	}
	if options.DryRun {
		onProgress = showProgress
	}
	work, err := agentClient(c).ImportGuest(c.Context, options, onProgress)
	done()
	if err != nil {
		return err
	}
	printSnapshotWarnings(c, work.SnapshotWork)
	return printResult(c, work, func(w *tabwriter.Writer) {
		g := work.Guest
		switch {
		case g == nil && options.DryRun:
			printImportPlan(w, work)
		case g == nil && work.At != nil:
			fmt.Fprintf(w, "%s is made of %s, as it was at %s; switch that off before you start it\n", work.VM, path, work.At.Local().Format(time.DateTime))
		case g == nil:
			fmt.Fprintf(w, "%s is made of %s\n", work.VM, path)
		case options.DryRun:
			fmt.Fprintf(w, "%s, as it was at %s: %s, %s; machine %s, QEMU %s\n", g.VM, g.Time.Local().Format(time.DateTime), snapshotContentsText(api.Snapshot{Memory: g.Memory}), formatBytes(g.Bytes), g.Machine, g.QEMU)
		default:
			fmt.Fprintf(w, "%s %s here, as it was at %s\n", work.VM, ifElse(work.Resumed, "goes on", "is made"), g.Time.Local().Format(time.DateTime))
		}
	})
}
