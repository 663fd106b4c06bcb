package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// importJob is the state of one import from another hypervisor or from a running machine.
type importJob struct {
	*Importer
	options  api.ImportOptions
	progress func(api.ImportExportProgress)

	set       *convert.ImportSource
	diskSizes map[string]int64 // disk sizes by name; only for a Proxmox VE backup or a running machine, which have no source files in set
	guest     convert.SourceGuest
	spool     string // directory for unpacked disks; empty if none is needed
	dataBytes int64  // estimated space that the disks will use
	sizes     []int64
	nics      []specs.NIC
	board     importedBoard
	kept      []func(*specs.Spec) // each applies one optional setting of the source
	noted     map[string]bool
	work      api.ImportExportProgress
}

// createGuest creates the guest and starts it if requested. fill writes the contents of its disks.
func (c *importJob) createGuest(ctx context.Context, fill func(context.Context, vm.Layout) error) (api.ImportExportProgress, error) {
	o := c.options
	v, err := c.creator.CreateWithDefaults(ctx, c.spec(), o.Force, c.thenWriteBoard(fill))
	if err != nil {
		return c.work, c.apiError(ctx, err)
	}
	c.work.Warnings = append(c.work.Warnings, v.Warnings...)
	c.Journal.Record(events.Info, "guest-imported", v.Name, fmt.Sprintf("%s was imported from %s", v.Name, o.Path))
	if o.Start {
		if _, err := c.power.Act(ctx, v.UUID, api.Start, api.LifecycleOptions{Force: o.Force}); err != nil {
			return c.work, fmt.Errorf("%s and its disks were imported, but it did not start: %w", v.Name, err)
		}
	}
	c.work.Phase, c.work.Progress, c.work.RemainingSeconds = api.SnapshotDone, 1, 0
	return c.work, nil
}

// plan works out the guest's name, NICs and disks on this node, and validates the result.
func (c *importJob) plan(ctx context.Context) error {
	c.work.Path = c.options.Path
	c.work.VM = cmp.Or(c.options.Name, convert.SanitizeGuestName(c.guest.Name), convert.SanitizeGuestName(baseWithoutExtensions(c.options.Path)), "imported")
	if err := c.cloner.CheckNewGuestName(c.work.VM); err != nil {
		return api.AsError(err).WithHint("Import it under another name with --name NAME.")
	}
	c.work.Foreign = &api.ForeignGuest{
		Kind: c.guest.DescriptionFormat, Name: c.guest.Name, System: c.guest.OS, CPUs: cmp.Or(c.options.CPUs, c.guest.CPUs),
		Memory: cmp.Or(c.options.Memory, c.guest.Memory), Firmware: cmp.Or(c.guest.Firmware, convert.BIOS),
		Disks: []api.ForeignDisk{}, NICs: []api.ForeignNIC{}, Left: append([]string{}, c.guest.OmittedFeatures...), Notes: append([]string{}, c.guest.Notes...),
	}
	if err := c.checkNetworkMap(); err != nil {
		return err
	}
	c.planNICs()
	c.noteNetworks()
	c.detectFirmware(ctx)
	c.planBoard(ctx)
	if err := c.inspectDisks(ctx); err != nil {
		return err
	}
	if err := c.validateSpec(); err != nil {
		return err
	}
	if err := c.creator.CheckHostEncrypts(ctx, "import", c.spec()); err != nil { // unpacking writes to the state directory
		return err
	}

	c.keepSettings()
	c.listOtherSettings()
	c.noteHardware()
	c.noteChanges()
	return nil
}

// validateSpec fails if the guest's spec is invalid on this host.
func (c *importJob) validateSpec() error {
	host := c.hardware.Host
	err := vm.Validate(c.spec().WithDefaults(host), host)
	if f := c.work.Foreign; err != nil && (f.CPUs > host.CPUs || specs.Size(f.Memory) > host.Memory) {
		return api.Errorf(api.Usage, "import %s: %v", c.options.Path, err).WithHint("Reduce its size with --cpus and --memory.")
	}
	return err
}

// baseWithoutExtensions returns the base name of path without extensions such as ".ova" or
// ".vma.zst".
func baseWithoutExtensions(path string) string {
	name := filepath.Base(path)
	for filepath.Ext(name) != "" && len(filepath.Ext(name)) <= 6 {
		name = strings.TrimSuffix(name, filepath.Ext(name))
	}
	return name
}

func (c *importJob) note(format string, args ...any) {
	if c.noted == nil {
		c.noted = map[string]bool{}
	}
	if text := fmt.Sprintf(format, args...); !c.noted[text] { // skip duplicates, which arise because disks are inspected again after unpacking
		c.noted[text] = true
		c.work.Foreign.Notes = append(c.work.Foreign.Notes, text)
	}
}

// noteHardware adds notes to the import report about disk bus choices that affect the
// first boot.
func (c *importJob) noteHardware() {
	if slices.ContainsFunc(c.spec().Disks, func(d specs.Disk) bool { return d.Bus == specs.BusSATA }) {
		c.note("its disks use SATA, which all but cloud kernels support; if it has virtio drivers, `vmctl vm set %s --bus virtio` makes them faster", c.work.VM)
	}
}

// inspectDisks determines the format and size of each disk. A disk that is still compressed cannot
// be examined, so its size is taken from the source guest's descriptor, such as an OVF file.
func (c *importJob) inspectDisks(ctx context.Context) error {
	c.work.Foreign.Disks, c.sizes, c.dataBytes = []api.ForeignDisk{}, nil, 0
	c.work.TotalBytes = 0
	for i, d := range c.guest.Disks {
		view := api.ForeignDisk{Name: fmt.Sprintf("disk%d", i), File: d.File, Size: d.Size}
		source, err := disk.SourceImage{}, error(nil)
		if c.diskSizes != nil {
			size, found := c.diskSizes["drive-"+d.Slot]
			if view.Format = "vma"; !found {
				c.note("disk %s is not in the backup, and is created empty", d.Slot)
				d.File, view.File, view.Format = "", "", ""
			} else {
				view.Size = size
			}
			d.Size = view.Size
			c.dataBytes += size
		} else if d.File != "" {
			source, err = c.set.ResolveDisk(d)
		}
		switch {
		case c.diskSizes != nil && d.File != "":
		case errors.Is(err, convert.ErrCompressed):
			c.dataBytes += d.Size
		case err != nil:
			return err
		case d.File != "":
			image, err := (disk.UntrustedImageConverter{Path: c.hardware.Host.QEMUImg}).CheckAndMeasure(ctx, source)
			if err != nil {
				return fmt.Errorf("%w: disk %s: %w", convert.ErrInvalidImportSource, d.File, err)
			}
			if d.Size > 0 && (d.Size-image.Size > int64(specs.MiB) || image.Size-d.Size > int64(specs.MiB)) {
				c.note("disk %s has size %v, not %v as its description says", d.File, specs.Size(image.Size), specs.Size(d.Size))
			}
			c.noteFiles(view.Name, source)
			view.Size, view.Format = image.Size, source.Format
			if d.Format != "" && hasQcow2Magic(source) {
				c.note("%s starts like a qcow2 image, but is copied as a raw disk because its description says it is raw", view.Name)
			}
			c.dataBytes += image.DataSize
		case d.Size == 0:
			return fmt.Errorf("%w: disk %d has neither a file nor a size", convert.ErrInvalidImportSource, i+1)
		}
		c.sizes = append(c.sizes, max(int64(specs.MiB), (view.Size+511)/512*512))
		c.work.TotalBytes += view.Size
		c.work.Foreign.Disks = append(c.work.Foreign.Disks, view)
	}
	return nil
}

// noteFiles adds a note to the import report for each further file that a disk is read from, such
// as a backing file.
func (c *importJob) noteFiles(name string, source disk.SourceImage) {
	if source.IsDevice() {
		c.note("%s is read from the block device %s", name, source.Path)
	}
	for _, path := range source.Files()[1:] {
		if path != c.options.Path && filepath.Dir(path) != c.spool {
			c.note("%s is also read from %q", name, path)
		}
	}
}

// spec returns the spec of the imported guest.
func (c *importJob) spec() specs.Spec {
	f := c.work.Foreign
	s := specs.Spec{Name: c.work.VM, CPUs: f.CPUs, Memory: specs.Size(f.Memory), Display: specs.DisplayVNC, Firmware: f.Firmware}
	s.Template = c.guest.IsTemplate && !c.options.Start
	s.Protection.AllowUnencrypted = c.options.AllowUnencrypted
	s.SecureBoot = new(f.SecureBoot)
	s.TPM = new(f.TPM)
	s.GenerationID = c.board.generationID
	if c.guest.IsWindows() {
		s.OS = specs.OSWindows
	}
	if id, err := uuid.Parse(c.guest.UUID); err == nil && id != uuid.Nil && c.Guests.Get(id.String()) == nil {
		s.UUID = id.String()
	}
	ports := specs.SATAPorts
	for i, d := range f.Disks {
		bus := specs.BusVirtio
		if ports > 0 && !c.guest.CanUseVirtioDisk(i, d.Format) {
			bus, ports = specs.BusSATA, ports-1
		}
		s.Disks = append(s.Disks, specs.Disk{Name: d.Name, Size: specs.Size(c.sizes[i]), Format: specs.FormatRaw, Bus: bus})
	}
	if c.guest.BootDisk != 0 {
		s.Boot = []string{f.Disks[c.guest.BootDisk].Name}
	}
	s.NICs, s.AllowIn, s.AllowOut = slices.Clone(c.nics), f.AllowIn, f.AllowOut
	for _, apply := range c.kept {
		apply(&s)
	}
	return s
}

// apiError converts an import error into an API error with a hint.
func (c *importJob) apiError(ctx context.Context, err error) error {
	var apiErr *api.Error
	op := "import " + c.options.Path
	switch {
	case ctx.Err() != nil, errors.As(err, &apiErr), errors.Is(err, specs.ErrBadSpec):
		return err
	case errors.Is(err, convert.ErrSelectGuest):
		return api.Errorf(api.Usage, "%s: %v", op, err).WithHint("Import each guest separately with --guest NAME.")
	case errors.Is(err, disk.ErrDownloadNotStandalone), errors.Is(err, disk.ErrForeignFile):
		return api.Errorf(api.Unsafe, "%s: %v", op, err)
	case errors.Is(err, fs.ErrNotExist):
		return api.Errorf(api.NotFound, "%s: no such file or directory", op)
	case errors.Is(err, convert.ErrOutsideImportSource):
		return api.Errorf(api.Unsafe, "%s: %v", op, err).WithHint("If you know that the file belongs to the guest, allow its directory with --disk-dir DIR.")
	case errors.Is(err, vm.ErrNoSpace), errors.Is(err, disk.ErrFreeSpaceReserved):
		return api.Errorf(api.Conflict, "%s: %v", op, err)
	}
	return api.Errorf(api.Usage, "%s: %v", op, err)
}

// noteChanges adds a note to the import report for each device whose address or model differs from
// the source guest's.
func (c *importJob) noteChanges() {
	spec := c.spec()
	position := map[string]int{}
	for i, d := range spec.Disks {
		position[d.Bus]++
		was := c.guest.Disks[i]
		if was.Bus != "" && (was.Bus != d.Bus || c.hasMerged(spec, d.Bus)) {
			slot := cmp.Or(was.Slot, was.Bus)
			if !strings.HasPrefix(slot, was.Bus) {
				slot += " (" + was.Bus + ")"
			}
			c.note("%s was on %.60s, and is %s disk %d here (%s in Linux)", d.Name, slot, d.Bus, position[d.Bus], linuxName(d.Bus, position[d.Bus]))
		}
	}
	if spec.Template {
		c.note("it is a template, from which `vmctl vm clone` creates guests")
	} else if c.guest.IsTemplate {
		c.note("it was a template, and becomes an ordinary guest because of --start")
	}
	if len(spec.Boot) > 0 {
		c.note("it boots from %s", spec.Boot[0])
	}
	for i, n := range spec.NICs {
		defaultModel := specs.ModelVirtio
		if spec.OS == specs.OSWindows {
			defaultModel = specs.ModelE1000E
		}
		if was, is := c.guest.NICs[i].Model, cmp.Or(n.Model, defaultModel); was != "" && was != is {
			c.note("NIC %d had model %.40s, and is %s here", i+1, was, is)
		}
	}
	if c.guest.UUID != "" && !strings.EqualFold(c.guest.UUID, spec.UUID) {
		c.note("it gets a new UUID, because %.40q is invalid or belongs to another guest", c.guest.UUID)
	}
}

// hasMerged reports whether bus has disks that were on a different bus in the source guest.
func (c *importJob) hasMerged(spec specs.Spec, bus string) bool {
	for i, d := range spec.Disks {
		if d.Bus == bus && c.guest.Disks[i].Bus != bus {
			return true
		}
	}
	return false
}

// linuxName returns the Linux device name of the disk at a 1-based position on a bus.
func linuxName(bus string, position int) (letters string) {
	for ; position > 0; position = (position - 1) / 26 {
		letters = string(rune('a'+(position-1)%26)) + letters
	}
	if bus == specs.BusVirtio {
		return "/dev/vd" + letters
	}
	return "/dev/sd" + letters
}

// hasQcow2Magic reports whether a raw disk starts with the qcow2 magic number.
func hasQcow2Magic(source disk.SourceImage) bool {
	magic := make([]byte, 4)
	err := source.WithReader(func(r *io.SectionReader) error {
		_, err := r.ReadAt(magic, 0)
		return err
	})
	return err == nil && string(magic) == "QFI\xfb"
}
