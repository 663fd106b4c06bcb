package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// p2vSource is an SSH connection to a running machine that is being imported.
type p2vSource struct {
	*convert.P2VClient
	close func() error
}

var (
	hostPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9.:_-]*$`)
	userPattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]*$`)
	pathPattern = regexp.MustCompile(`^/[A-Za-z0-9/._-]+$`)
)

// sshArgs returns the ssh arguments for an ssh:// URL, without the remote command.
func sshArgs(target string) ([]string, error) {
	u, err := url.Parse(target)
	if err != nil || u.Scheme != "ssh" || u.Path != "" || u.RawQuery != "" || !hostPattern.MatchString(u.Hostname()) {
		return nil, api.Errorf(api.Usage, "%q is not of the form ssh://root@HOST[:PORT]", target)
	}
	args := []string{"-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=10", "-o", "ServerAliveCountMax=6"}
	if u.Port() != "" {
		args = append(args, "-p", u.Port())
	}
	if user := u.User.Username(); user != "" {
		if _, secret := u.User.Password(); secret || !userPattern.MatchString(user) {
			return nil, api.Errorf(api.Usage, "%s: specify a user without a password; root on this host needs an SSH key for that machine", u.Redacted())
		}
		args = append(args, "-l", user)
	}
	return append(args, "--", u.Hostname()), nil
}

// uploadScript saves its standard input, the vmctl binary, to a temporary file on the remote
// machine and prints the file's path.
const uploadScript = `[ "$(uname -sm)" = "Linux x86_64" ] || { echo "it is no Linux on x86-64, but $(uname -sm)" >&2; exit 9; }
umask 077; f=$(mktemp) && cat >"$f" && chmod 700 "$f" && echo "$f"`

// connectSource uploads this binary to the remote machine over SSH and starts `vmctl sender` there.
func connectSource(ctx context.Context, target string) (r p2vSource, err error) {
	args, err := sshArgs(target)
	if err != nil {
		return r, err
	}
	sshError := func(err error, stderr string) error {
		stderr = strings.TrimSpace(stderr)
		if lines := strings.Split(stderr, "\n"); len(lines) > 3 {
			stderr = strings.Join(lines[len(lines)-3:], "; ")
		}
		return api.Errorf(api.Unreachable, "import %s: %s", target, cmp.Or(stderr, err.Error())).
			WithHint("As root on this host, `ssh %s true` must succeed without a prompt.", strings.TrimPrefix(target, "ssh://"))
	}
	program, err := os.Open("/proc/self/exe")
	if err != nil {
		return r, err
	}
	defer program.Close()
	var stderr, stdout bytes.Buffer
	upload := exec.CommandContext(ctx, "ssh", append(slices.Clone(args), uploadScript)...)
	upload.Stdin, upload.Stdout, upload.Stderr = program, &stdout, &stderr
	if err := upload.Run(); err != nil {
		return r, sshError(err, stderr.String())
	}
	path := strings.TrimSpace(stdout.String())
	if !pathPattern.MatchString(path) {
		if last := path[strings.LastIndex(path, "\n")+1:]; pathPattern.MatchString(last) && strings.Contains(last, "/tmp.") {
			_ = exec.CommandContext(ctx, "ssh", append(slices.Clone(args), "rm -f "+last)...).Run() // best effort; the error below matters more
		}
		return r, sshError(errors.New("unexpected output from the remote shell: does it print a greeting at login?"), "")
	}
	stderr.Reset()
	sender := exec.CommandContext(ctx, "ssh", append(args, path+" sender; rm -f "+path)...)
	sender.Stderr = &stderr
	in, err := sender.StdinPipe()
	if err != nil {
		return r, err
	}
	out, err := sender.StdoutPipe()
	if err != nil {
		return r, err
	}
	if err := sender.Start(); err != nil {
		return r, err
	}
	return p2vSource{convert.NewP2VClient(out, in), func() error {
		_ = in.Close() // closing its input makes the remote `vmctl sender` exit
		if err := sender.Wait(); err != nil && ctx.Err() == nil {
			return sshError(err, stderr.String())
		}
		return nil
	}}, nil
}

// importMachine imports a running machine (P2V). It copies the disks while the machine runs, then
// copies the remaining changes with the machine's file systems frozen.
func (im *Importer) importMachine(ctx context.Context, o api.ImportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	if o.Start {
		return work, api.Errorf(api.Usage, "import %s: the machine is running: shut it down before you start the guest", o.Path)
	}
	r, err := connectSource(ctx, o.Path)
	if err != nil {
		return work, err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	m, err := r.DescribeMachine()
	if err != nil {
		return work, err
	}
	c := &importJob{Importer: im, options: o, progress: progress, diskSizes: map[string]int64{}}
	c.guest = convert.SourceGuest{
		DescriptionFormat: "a running machine", Name: m.Name, OS: m.System,
		CPUs: m.CPUs, Memory: m.Memory >> 20 << 20, Firmware: convert.BIOS,
	}
	if m.UEFI {
		c.guest.Firmware = convert.UEFI
	}
	for _, n := range m.NICs {
		c.guest.NICs = append(c.guest.NICs, convert.NIC{MAC: n.MAC, Network: n.Name})
	}
	disks, err := selectDisks(m, o)
	if err != nil {
		return work, err
	}
	for _, d := range disks {
		c.guest.Disks = append(c.guest.Disks, convert.Disk{File: d.Path, Size: d.Size, Bus: "virtio", Slot: d.Path})
		c.diskSizes["drive-"+d.Path] = d.Size
	}
	if err := c.plan(ctx); err != nil {
		return c.work, c.apiError(ctx, err)
	}
	for i := range c.work.Foreign.Disks {
		c.work.Foreign.Disks[i].Format = "running"
	}
	for _, line := range m.ByPath {
		c.note("the machine's /etc/fstab contains %q, but disks have different names here: refer to the file system by its UUID, which `blkid` shows", line)
	}
	if c.work.Phase = api.MigrationChecked; o.DryRun {
		return c.work, nil
	}
	c.dataBytes = 0 // how much data the disks hold is not known before the copy
	c.work.Phase = api.ExportReading
	progress(c.work)
	return c.createGuest(ctx, func(ctx context.Context, l vm.Layout) error { return c.copyInPasses(ctx, r, disks, l) })
}

// selectDisks returns the disks that the options name, or by default the machine's main disks.
func selectDisks(m convert.PhysicalMachine, o api.ImportOptions) (disks []convert.PhysicalDisk, err error) {
	var all []string
	for _, d := range m.Disks {
		if slices.Contains(o.Devices, d.Path) || len(o.Devices) == 0 && d.Main {
			if disks = append(disks, d); d.Sector > 512 {
				return nil, api.Errorf(api.Conflict, "import %s: %s has %d-byte sectors, "+
					"but guest disks have 512-byte sectors, so the guest could not read it", o.Path, d.Path, d.Sector).
					WithHint("Select the other disks with --disk, and copy this disk's files separately.")
			}
		}
		all = append(all, d.Path)
	}
	if len(disks) == 0 || len(o.Devices) > 0 && len(disks) != len(o.Devices) {
		return nil, api.Errorf(api.NotFound, "import %s: cannot find all of the disks to copy; the machine has %s", o.Path, strings.Join(all, ", ")).
			WithHint("Select the disks, for example --disk %s.", append(all, "/dev/sda")[0])
	}
	return disks, nil
}

func (c *importJob) copyInPasses(ctx context.Context, r p2vSource, disks []convert.PhysicalDisk, l vm.Layout) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchTransferSpace(ctx, c.StateDir, cancel)()
	var copies []*convert.IncrementalDiskCopy
	var files []disk.Writer
	defer func() {
		for _, file := range files {
			file.Close()
		}
	}()
	for i, d := range disks {
		path := l.DiskFile(specs.Disk{Name: c.work.Foreign.Disks[i].Name, Format: specs.FormatRaw}, false).Path
		file, err := disk.OpenWriter(ctx, path)
		if err != nil {
			return err
		}
		files, copies = append(files, file), append(copies, convert.NewIncrementalDiskCopy(d, file))
	}
	runPass := func(phase string) (took time.Duration, err error) {
		began, meter, before := time.Now(), newProgressMeter(c.progress, c.work, phase), int64(0)
		for i, diskCopy := range copies {
			if _, err := r.CopyChangedBlocks(diskCopy, func(at, _ int64) { meter.report(before + at) }); err != nil {
				return 0, abortCauseOr(ctx, fmt.Errorf("copy %s: %w", disks[i].Path, err))
			}
			if ctx.Err() != nil {
				return 0, context.Cause(ctx)
			}
			before += disks[i].Size
		}
		return time.Since(began), nil
	}
	for _, phase := range []string{api.ExportReading, api.ExportComparing} {
		took, err := runPass(phase)
		if err != nil {
			return err
		}
		c.work.RemainingSeconds = took.Seconds()
	}
	c.work.Phase = api.ExportFrozen // RemainingSeconds now estimates how long the file systems stay frozen
	c.progress(c.work)
	for _, d := range disks {
		if err := r.FreezeFileSystems(d.Path); err != nil {
			return errors.Join(err, r.ThawFileSystems())
		}
	}
	c.work.At = &api.Time{Time: time.Now()}
	took, err := runPass(api.ExportFrozen)
	if err = errors.Join(err, r.ThawFileSystems()); err != nil {
		return err
	}
	warning := fmt.Sprintf("the machine's file systems were frozen for %v; later writes are not in the guest", took.Round(time.Millisecond))
	c.work.Warnings = append(c.work.Warnings, warning)
	for _, file := range files {
		err = errors.Join(err, file.Close())
	}
	files = nil
	return err
}
