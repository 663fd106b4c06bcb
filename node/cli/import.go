package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

func importCommand() *cli.Command {
	return &cli.Command{
		Name: "import", Usage: "import a guest from an export file, another hypervisor or a running machine", ArgsUsage: "FILE|DIR|URL|ssh://root@HOST",
		Description: "A guest written by `vmctl export` keeps its name, UUID and addresses. With --start, it resumes where it was.\n" +
			"Make sure that the original no longer runs at the other site.\n\n" +
			"Guests from other hypervisors can be imported from OVA, OVF, .vmx, .vbox, libvirt XML or\n" +
			"Proxmox VE .conf files, with their disks in the same directory, or from a single disk image:\n" +
			"VMDK, VHD, VHDX, VDI, qcow2 or raw. Unsupported features are listed before anything is copied.\n\n" +
			"A running Linux machine is copied over SSH (P2V); root on this host needs key-based access to\n" +
			"it. Its disks are copied in full first. Its file systems are then frozen while the remaining\n" +
			"changes are copied.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "name", Usage: "name the guest `NAME`; a vmctl export then becomes a new guest with a new UUID and addresses"},
			&cli.StringFlag{Name: "guest", Usage: "import the guest `NAME` from an OVF that contains several (a vApp)"},
			checksumFlag("the download"),
			&cli.BoolFlag{Name: "start", Usage: "start the guest even if it was stopped when it was exported", DisableDefaultText: true},
			&cli.BoolFlag{Name: "no-memory", Usage: "import only the disks; the guest is left stopped and boots when started", DisableDefaultText: true},
			&cli.StringFlag{Name: "bridge", Usage: "attach the NICs of a converted guest to `BRIDGE`; default: a bridge with the original name"},
			&cli.StringSliceFlag{Name: "map", Usage: "attach one network of a converted guest: `THEIRS=NIC`, such as WAN=br0,vlan=99; can be repeated"},
			&cli.IntFlag{Name: "cpus", Usage: "`NUMBER` of CPUs for a converted guest", DefaultText: "same as the original"},
			&cli.StringFlag{Name: "memory", Usage: "memory `SIZE` for a converted guest, such as 4G; default: same as the original"},
			&cli.StringFlag{Name: "disk-dir", Usage: "also allow the guest's definition to refer to disks in `DIR`, outside its own directory"},
			&cli.StringSliceFlag{Name: "disk", Usage: "copy only this `DEVICE` of a running machine, such as /dev/sda; can be repeated"},
			forceFlag("skip the failover capacity and free space checks"),
			unencryptedRestoreFlag(),
			&cli.BoolFlag{Name: "dry-run", Usage: "show what the file contains and whether it can be imported, without importing it", DisableDefaultText: true},
		},
		Action: importGuest,
	}
}

func importGuest(c *cli.Context) error {
	args, err := exactArgs(c, "FILE")
	if err != nil {
		return err
	}
	if err := rejectEmpty(c, "name", "guest", "bridge", "disk-dir", "memory"); err != nil {
		return err
	}
	path, isP2V := args[0], strings.HasPrefix(args[0], "ssh://")
	switch {
	case c.IsSet("checksum") && !isHTTPURL(path):
		return usageErrorf(c, "--checksum applies only to a file that is downloaded")
	case strings.Contains(path, "://") && !isP2V && !isHTTPURL(path):
		return usageErrorf(c, "%s: download it first, then import the local file", path)
	case isP2V && c.Bool("start"):
		return usageErrorf(c, "--start cannot be used with a running machine: switch that off first, and then use `vmctl vm start`")
	case !isP2V && c.IsSet("disk"):
		return usageErrorf(c, "--disk is only for a running machine: ssh://root@HOST")
	case isHTTPURL(path):
		if path, err = downloadImage(c, api.ImageOptions{URL: path, Checksum: c.String("checksum")}); err != nil {
			return err
		}
	case !isP2V:
		path = imagePath(c, path)
	}
	options := api.ImportOptions{
		Path: path, Name: c.String("name"), Start: c.Bool("start"), NoMemory: c.Bool("no-memory"), Force: c.Bool("force"), DryRun: c.Bool("dry-run"),
		Guest: c.String("guest"), Bridge: c.String("bridge"), DiskDir: absPath(c.String("disk-dir")), Devices: c.StringSlice("disk"), CPUs: c.Int("cpus"),
		AllowUnencrypted: c.Bool("allow-unencrypted"),
	}
	if _, err := os.Stat(path); err != nil && api.IsImageName(c.Args().First()) {
		path = c.Args().First() // the result names the image
	}
	options.Networks, _, err = parseMappings(c)
	if err != nil {
		return err
	}
	options.NICs, err = parseMappedNICs(options.Networks)
	if err != nil {
		return err
	}
	if c.IsSet("cpus") && options.CPUs < 1 {
		return usageErrorf(c, "--cpus %d: use more than 0", options.CPUs)
	}
	if c.IsSet("memory") {
		size, err := specs.ParseSize(c.String("memory"))
		if err != nil || size <= 0 {
			return usageErrorf(c, "--memory: %v", cmp.Or(err, errors.New("use more than 0")))
		}
		options.Memory = int64(size)
	}
	showProgress, done := transferProgress(c)
	warn := warningPrinter(c, done)
	planPrinted := false
	onProgress := func(w api.ImportExportProgress) error {
		if w.Foreign != nil && !planPrinted && !isJSONOutput(c) {
			planPrinted = true
			lines := newTable(sanitizeOutput(c.App.ErrWriter))
			printImportPlan(lines, w)
			if err := lines.Flush(); err != nil {
				return err
			}
		}
		warn(w.Warnings)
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
	warn(work.Warnings)
	return printResult(c, work, func(w *tabwriter.Writer) {
		g := work.Guest
		switch {
		case g == nil && options.DryRun:
			printImportPlan(w, work)
		case g == nil && work.At != nil:
			fmt.Fprintf(w, "%s imported from %s, as of %s; switch off the source machine before you start the guest\n",
				work.VM, path, work.At.Local().Format(time.DateTime))
		case g == nil:
			fmt.Fprintf(w, "%s imported from %s\n", work.VM, path)
		case options.DryRun:
			fmt.Fprintf(w, "%s, as of %s: %s, %s; machine %s, QEMU %s\n", g.VM, g.Time.Local().Format(time.DateTime),
				snapshotContentsText(api.Snapshot{Memory: g.Memory}), formatBytes(g.Bytes), g.Machine, g.QEMU)
		default:
			fmt.Fprintf(w, "%s %s here, as of %s\n",
				work.VM, ifElse(work.Resumed, "was imported and resumed", "was imported"), g.Time.Local().Format(time.DateTime))
		}
	})
}

// printImportPlan prints how a guest from another hypervisor will be converted.
func printImportPlan(w io.Writer, work api.ImportExportProgress) {
	f := work.Foreign
	from := f.Kind
	if f.Name != "" && f.Name != work.VM {
		from += fmt.Sprintf(", originally named %q", f.Name)
	}
	fmt.Fprintf(w, "guest\t%s, from %s\n", work.VM, from)
	hardware := []string{"1 CPU"}
	if f.CPUs > 1 {
		hardware[0] = pluralize(f.CPUs, "CPU")
	}
	if f.Memory > 0 {
		hardware = append(hardware, formatBytes(f.Memory))
	}
	hardware = append(hardware, strings.ToUpper(f.Firmware))
	if f.SecureBoot {
		hardware = append(hardware, "Secure Boot")
	}
	if f.TPM {
		hardware = append(hardware, "TPM")
	}
	fmt.Fprintf(w, "hardware\t%s\n", strings.Join(hardware, ", "))
	for _, d := range f.Disks {
		text := "empty"
		if d.File != "" {
			text = fmt.Sprintf("%s, %s", d.File, ifElse(d.Format == "", "compressed", d.Format))
		}
		fmt.Fprintf(w, "%s\t%s, %s\n", d.Name, ifElse(d.Size > 0, formatBytes(d.Size), "size not known yet"), text)
	}
	for i, n := range f.NICs {
		attachment := ifElse(n.Bridge != "", "on bridge "+n.Bridge, ifElse(n.Private != "", "on network "+n.Private+", guests only", "behind NAT"))
		if n.Tap != "" {
			attachment = "on tap " + n.Tap
		}
		if n.VLAN != 0 {
			attachment += fmt.Sprint(", VLAN ", n.VLAN)
		}
		if n.Trunk != "" {
			attachment += ", trunk " + n.Trunk
		}
		fmt.Fprintf(w, "NIC %d\t%s, %s\n", i+1, attachment, ifElse(n.MAC != "", n.MAC, "with a new MAC address"))
	}
	printFirewall(w, f.AllowIn, f.AllowOut)
	if len(f.Left) > 0 {
		fmt.Fprintf(w, "left out\t%s\n", strings.Join(f.Left, ", "))
	}
	for _, note := range f.Notes {
		fmt.Fprintf(w, "note\t%s\n", note)
	}
}
