package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/network"
)

// importJob is the state of one import from another hypervisor or from a running machine.
type coming struct {
	*Exports
	options api.ImportOptions
	tell    func(api.ExportWork)

	set    *convert.Set
	backup map[string]int64 // disk sizes of a Proxmox VE backup or P2V source; replaces set
	guest  convert.Guest
	spool  string // directory for unpacked disks; empty if none is needed
	data   int64  // estimated space that the disks will use
	sizes  []int64
	noted  map[string]bool
	work   api.ExportWork
}

// importForeign creates a guest from the files of another hypervisor.
func (e *Exports) importForeign(ctx context.Context, o api.ImportOptions, tell func(api.ExportWork)) (api.ExportWork, error) {
	c := &coming{Exports: e, options: o, tell: tell}
	if err := c.look(ctx); err != nil {
		return c.work, c.refused(ctx, err)
	}
	if c.work.Phase = api.MigrationChecked; o.DryRun {
		return c.work, nil
	}
	c.work.Phase = api.ExportReading
	tell(c.work)
	if c.backup == nil && c.set.Packed(c.names()) {
		defer func() { _ = os.RemoveAll(c.spool) }() // the next agent removes any leftovers
		if err := c.unpack(ctx); err != nil {
			return c.work, c.refused(ctx, err)
		}
	}
	if err := c.room(); err != nil {
		return c.work, err
	}
	fill := c.fill
	if c.backup != nil {
		fill = c.restore
	}
	return c.make(ctx, fill)
}

// createGuest creates the guest and starts it if requested. fill writes the contents of its disks.
func (c *coming) make(ctx context.Context, fill func(context.Context, vm.Layout) error) (api.ExportWork, error) {
	e, o := c.Exports, c.options
	v, err := e.Commands.CreateNew(ctx, c.spec(), o.Force, fill)
	if err != nil {
		return c.work, c.refused(ctx, err)
	}
	c.work.Warnings = append(c.work.Warnings, v.Warnings...)
	e.Commands.Journal.Record(events.Info, "guest-imported", v.Name, fmt.Sprintf("%s was made of %s", v.Name, o.Path))
	if o.Start {
		if _, err := e.Commands.Act(ctx, v.UUID, api.Start, api.Option{Force: o.Force}); err != nil {
			return c.work, fmt.Errorf("%s is here, with its disks, but does not run: %w", v.Name, err)
		}
	}
	c.work.Phase, c.work.Progress, c.work.RemainingSeconds = api.SnapshotDone, 1, 0
	return c.work, nil
}

// inspect reads the source's description and plans the import without copying any data.
func (c *coming) look(ctx context.Context) (err error) {
	if strings.Contains(strings.ToLower(filepath.Base(c.options.Path)), ".vma") {
		if err := c.openBackup(ctx); err != nil {
			return err
		}
		return c.list(ctx)
	}
	if c.set, err = convert.Open(ctx, c.options.Path, c.options.DiskDir); err != nil {
		return err
	}
	about, text, err := c.set.Description()
	if err != nil {
		return err
	}
	if about == "" {
		c.guest = convert.Guest{Kind: "a disk", Disks: []convert.Disk{{File: c.set.Disk()}}, NICs: []convert.NIC{{}}}
	} else {
		if _, err := c.set.Check(ctx, about); err != nil {
			return err
		}
		if c.guest, err = convert.ParseGuest(about, text, c.options.Guest); err != nil {
			return err
		}
		if err := c.set.Distinct(c.guest.Disks); err != nil {
			return err
		}
	}
	return c.list(ctx)
}

// plan works out the guest's name, NICs and disks on this node, and validates the result.
func (c *coming) list(ctx context.Context) error {
	c.work.Path = c.options.Path
	c.work.VM = cmp.Or(c.options.Name, convert.PlainName(c.guest.Name), convert.PlainName(plainBase(c.options.Path)), "imported")
	if err := c.Snapshots.Nameable(c.work.VM); err != nil {
		return err
	}
	c.work.Foreign = &api.ForeignGuest{
		Kind: c.guest.Kind, Name: c.guest.Name, System: c.guest.System, CPUs: cmp.Or(c.options.CPUs, c.guest.CPUs), Memory: cmp.Or(c.options.Memory, c.guest.Memory), Firmware: cmp.Or(c.guest.Firmware, convert.BIOS),
		Disks: []api.ForeignDisk{}, NICs: []api.ForeignNIC{}, Left: append([]string{}, c.guest.Left...), Notes: append([]string{}, c.guest.Notes...),
	}
	c.cards()
	if err := c.disks(ctx); err != nil {
		return err
	}
	c.hardware()
	c.noteChanges()
	return c.fits()
}

// validateSpec fails if the guest's spec is invalid on this host.
func (c *coming) fits() error {
	host := c.Commands.Host
	err := c.spec().Defaults(host).Validate(host)
	if f := c.work.Foreign; err != nil && (f.CPUs > host.CPUs || vm.Size(f.Memory) > host.Memory) {
		return api.Errorf(api.Usage, "import %s: %v", c.options.Path, err).WithHint("Give it less, with --cpus and --memory.")
	}
	return err
}

// baseWithoutExtensions returns the base name of path without extensions such as ".ova" or
// ".vma.zst".
func plainBase(path string) string {
	name := filepath.Base(path)
	for filepath.Ext(name) != "" && len(filepath.Ext(name)) <= 6 {
		name = strings.TrimSuffix(name, filepath.Ext(name))
	}
	return name
}

func (c *coming) note(format string, args ...any) {
	if c.noted == nil {
		c.noted = map[string]bool{}
	}
	if text := fmt.Sprintf(format, args...); !c.noted[text] { // disks are inspected again after unpacking
		c.noted[text] = true
		c.work.Foreign.Notes = append(c.work.Foreign.Notes, text)
	}
}

// noteHardware adds notes about firmware and disk bus choices that affect the first boot.
func (c *coming) hardware() {
	if c.guest.Firmware == convert.UEFI {
		c.note("its UEFI variables stay behind, and Secure Boot is off: if its boot loader is in none of the usual places, add a boot entry on its screen")
	}
	if slices.ContainsFunc(c.spec().Disks, func(d vm.Disk) bool { return d.Bus == vm.BusSATA }) {
		c.note("its disks are SATA, which all but kernels for clouds know; if it has the drivers of virtio, `vmctl vm set %s --bus virtio` makes them faster", c.work.VM)
	}
}

// planNICs chooses the MAC address, network and VLAN of each NIC.
func (c *coming) cards() {
	used := map[string]string{}
	for _, g := range c.Commands.Guests.List() {
		for _, n := range g.Spec().NICs {
			used[strings.ToLower(n.MAC)] = g.Name()
		}
	}
	for i, n := range c.guest.NICs {
		card := api.ForeignNIC{Network: n.Network, MAC: n.MAC, Bridge: c.options.Bridge}
		if hardware, err := net.ParseMAC(n.MAC); n.MAC != "" && (err != nil || hardware[0]&1 != 0) {
			card.MAC = ""
		}
		if other := used[card.MAC]; other != "" {
			c.note("network card %d gets another address, for %s has %s", i+1, other, card.MAC)
			card.MAC = ""
		}
		switch private := network.PrivateOf(n.Network); {
		case private != "":
			card.Bridge, card.Private = "", private
		case n.Apart:
			card.Bridge, card.Private = "", network.PrivateName(convert.PlainName(n.Network))
		case card.Bridge == "" && isBridge(n.Network):
			card.Bridge = n.Network
		}
		if card.Bridge+card.Private != "" {
			card.VLAN = n.VLAN
		} else if n.VLAN != 0 {
			c.note("network card %d was in VLAN %d, which needs --bridge", i+1, n.VLAN)
		}
		c.work.Foreign.NICs = append(c.work.Foreign.NICs, card)
	}
}

// isBridge reports whether this host has a bridge with the given name.
func isBridge(name string) bool {
	if name == "" || name != filepath.Base(name) {
		return false
	}
	info, err := os.Stat(filepath.Join("/sys/class/net", name, "bridge"))
	return err == nil && info.IsDir()
}

// diskFiles returns the names of all files that make up the guest's disks.
func (c *coming) names() (list []string) {
	for _, d := range c.guest.Disks {
		list = append(list, d.Files()...)
	}
	return list
}

// inspectDisks determines the format and size of each disk. For a disk that is not unpacked yet,
// only the values from the description are available.
func (c *coming) disks(ctx context.Context) error {
	c.work.Foreign.Disks, c.sizes, c.data = []api.ForeignDisk{}, nil, 0
	c.work.TotalBytes = 0
	for i, d := range c.guest.Disks {
		view := api.ForeignDisk{Name: fmt.Sprintf("disk%d", i), File: d.File, Size: d.Size}
		source, err := disk.Source{}, error(nil)
		if c.backup != nil {
			size, there := c.backup["drive-"+d.Slot]
			if view.Format = "vma"; !there {
				c.note("disk %s is not in the backup, and empty here", d.Slot)
				d.File, view.File, view.Format = "", "", ""
			} else {
				view.Size = size
			}
			d.Size = view.Size
			c.data += size
		} else if d.File != "" {
			source, err = c.set.Source(d)
		}
		switch {
		case c.backup != nil && d.File != "":
		case errors.Is(err, convert.ErrPacked):
			c.data += d.Size
		case err != nil:
			return err
		case d.File != "":
			image, err := (disk.MediaTool{Path: c.Commands.Host.QEMUImg}).Examine(ctx, source)
			if err != nil {
				return fmt.Errorf("%w: disk %s: %w", convert.FilesErrBad, d.File, err)
			}
			if d.Size > 0 && (d.Size-image.Size > int64(vm.MiB) || image.Size-d.Size > int64(vm.MiB)) {
				c.note("disk %s has %v, and not %v as its description says", d.File, vm.Size(image.Size), vm.Size(d.Size))
			}
			c.noteFiles(view.Name, source)
			view.Size, view.Format = image.Size, source.Format
			if d.Format != "" && looksLikeImage(source) {
				c.note("%s begins like a qcow2 image, and is copied as the raw disk that its description says it is", view.Name)
			}
			c.data += image.Data
		case d.Size == 0:
			return fmt.Errorf("%w: disk %d has neither a file nor a size", convert.FilesErrBad, i+1)
		}
		c.sizes = append(c.sizes, max(int64(vm.MiB), (view.Size+511)/512*512))
		c.work.TotalBytes += view.Size
		c.work.Foreign.Disks = append(c.work.Foreign.Disks, view)
	}
	return nil
}

// noteFiles adds a note for each additional host file that a disk is read from.
func (c *coming) noteFiles(name string, source disk.Source) {
	for _, path := range source.Files()[1:] {
		if path != c.options.Path && filepath.Dir(path) != c.spool {
			c.note("%s is also read from %q", name, path)
		}
	}
}

// checkSpace fails if the disks would use up this node's free space reserve, unless forced.
func (c *coming) room() error {
	free, total, err := disk.Space(c.Commands.StateDir)
	if err != nil || c.options.Force || free-c.data >= snapshot.Spare(total) {
		return err
	}
	return api.Errorf(api.Unsafe, "import %s: its disks take about %v, and node %s has %v free", c.options.Path, vm.Size(c.data)/vm.MiB*vm.MiB, c.Commands.Node, vm.Size(free)/vm.MiB*vm.MiB).
		WithHint("Free some space, or give --force to try it all the same.")
}

// spec returns the spec of the imported guest.
func (c *coming) spec() vm.Spec {
	f := c.work.Foreign
	s := vm.Spec{Name: c.work.VM, CPUs: f.CPUs, Memory: vm.Size(f.Memory), Display: vm.DisplayVNC, Firmware: f.Firmware}
	if c.guest.Windows() { // a new TPM could not unseal the old TPM's secrets
		s.OS, s.SecureBoot, s.TPM = vm.OSWindows, new(false), new(false)
	}
	if id, err := uuid.Parse(c.guest.UUID); err == nil && id != uuid.Nil && c.Commands.Guests.Get(id.String()) == nil {
		s.UUID = id.String()
	}
	ports := vm.SATAPorts
	for i, d := range f.Disks {
		bus := vm.BusVirtio
		if ports > 0 && !c.guest.HasVirtio(i, d.Format) {
			bus, ports = vm.BusSATA, ports-1
		}
		s.Disks = append(s.Disks, vm.Disk{Name: d.Name, Size: vm.Size(c.sizes[i]), Format: vm.FormatRaw, Bus: bus})
	}
	if c.guest.Boot != 0 {
		s.Boot = []string{f.Disks[c.guest.Boot].Name}
	}
	for i, n := range f.NICs {
		card := vm.NIC{Type: vm.NICUser, MAC: n.MAC, Bridge: n.Bridge, Network: n.Private, VLAN: n.VLAN}
		if model := c.guest.NICs[i].Model; model == vm.ModelVirtio || model == vm.ModelE1000E {
			card.Model = model
		}
		if n.Bridge+n.Private != "" {
			card.Type = vm.NICBridge
		}
		s.NICs = append(s.NICs, card)
	}
	return s
}

// spoolPrefix starts the names of spool directories. It begins with clonePrefix, so the next agent
// removes any that are left behind.
const spoolName = "clone-import-"

// unpack extracts archived or compressed disks to the spool directory and inspects them again.
func (c *coming) unpack(ctx context.Context) (err error) {
	if c.spool, err = os.MkdirTemp(c.Commands.StateDir, spoolName); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer guardRoom(ctx, c.Commands.StateDir, cancel)()
	said := newPace(c.tell, c.work, api.ExportUnpacking)
	if err := c.set.Unpack(ctx, c.spool, c.names(), said.bytes); err != nil {
		return exportsBecause(ctx, err)
	}
	// The client has printed the notes already, so it gets those of the unpacked disks as warnings.
	printed := len(c.work.Foreign.Notes)
	err = c.disks(ctx)
	c.work.Warnings = append(c.work.Warnings, c.work.Foreign.Notes[printed:]...)
	return err
}

// fill copies the source disks to the new guest's disks, and verifies their checksums in parallel.
func (c *coming) fill(ctx context.Context, l vm.Layout) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer guardRoom(ctx, c.Commands.StateDir, cancel)()
	checked := make(chan struct{})
	go func() {
		defer close(checked)
		if _, err := c.set.Check(ctx, c.names()...); err != nil {
			cancel(err)
		}
	}()
	err := c.copyDisks(ctx, l)
	if err != nil {
		cancel(err)
	}
	<-checked
	return exportsBecause(ctx, err)
}

func (c *coming) copyDisks(ctx context.Context, l vm.Layout) error {
	said, before := newPace(c.tell, c.work, api.ExportReading), int64(0)
	for i, d := range c.guest.Disks {
		if d.File == "" {
			continue
		}
		source, err := c.set.Source(d)
		if err != nil {
			return err
		}
		size := c.work.Foreign.Disks[i].Size
		to := l.Disk(vm.Disk{Name: c.work.Foreign.Disks[i].Name, Format: vm.FormatRaw}, false).Path
		if err := (disk.MediaTool{Path: c.Commands.Host.QEMUImg}).Fill(ctx, source, to, func(part float64) { said.bytes(before + int64(part*float64(size))) }); err != nil {
			return fmt.Errorf("copy disk %s: %w", d.File, err)
		}
		before += size
	}
	return nil
}

// apiError converts an import error into an API error with a hint.
func (c *coming) refused(ctx context.Context, err error) error {
	var said *api.Error
	what := "import " + c.options.Path
	switch {
	case ctx.Err() != nil, errors.As(err, &said), errors.Is(err, vm.ErrBadSpec):
		return err
	case errors.Is(err, convert.ErrWhich):
		return api.Errorf(api.Usage, "%s: %v", what, err).WithHint("Import each by itself, with --guest NAME.")
	case errors.Is(err, disk.ErrFetched):
		return api.Errorf(api.Unsafe, "%s: %v", what, err)
	case errors.Is(err, fs.ErrNotExist):
		return api.Errorf(api.NotFound, "%s: there is no such file or directory", what)
	case errors.Is(err, convert.ErrOutside):
		return api.Errorf(api.Unsafe, "%s: %v", what, err).WithHint("If you know that it belongs to the guest, name the directory that has it: --disk-dir DIR.")
	case errors.Is(err, vm.ErrNoRoom), errors.Is(err, disk.ErrReserve):
		return api.Errorf(api.Conflict, "%s: %v", what, err)
	}
	return api.Errorf(api.Usage, "%s: %v", what, err)
}

// progressMeter sends rate-limited progress reports with an estimate of the remaining time.
type pace struct {
	tell  func(api.ExportWork)
	work  api.ExportWork
	began time.Time
	told  time.Time
}

func newPace(tell func(api.ExportWork), work api.ExportWork, phase string) *pace {
	work.Phase = phase
	return &pace{tell: tell, work: work, began: time.Now()}
}

// meterInterval is the minimum time between two reports of a progressMeter.
const exportsTellEvery = 200 * time.Millisecond

func (p *pace) bytes(done int64) {
	now := time.Now()
	if now.Sub(p.told) < exportsTellEvery {
		return
	}
	p.told, p.work.DoneBytes = now, done
	if total := p.work.TotalBytes; total > 0 {
		p.work.Progress = min(1, float64(done)/float64(total))
	}
	if spent := now.Sub(p.began).Seconds(); spent > 2 && p.work.Progress > 0.01 {
		p.work.RemainingSeconds = spent / p.work.Progress * (1 - p.work.Progress)
	}
	p.tell(p.work)
}
