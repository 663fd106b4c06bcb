package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"vmctl/node/service/snapshots"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// maxBoardState limits a volume with UEFI variables or a TPM's state. LVM rounds these up to an extent.
const maxBoardState = 64 << 20

const (
	variablesLost = "its UEFI variables are not imported (%v): if its boot loader is not at a standard path, add a boot entry from its display"
	tpmStateLost  = "it gets an empty TPM, without the secrets sealed in the original (%v)"
)

// importedBoard holds the source's UEFI variables and TPM state. Each is nil if it is not imported.
type importedBoard struct {
	variables    stateBuffer
	tpmState     stateBuffer
	generationID *bool
}

// stateBuffer is a small volume in memory.
type stateBuffer []byte

// WriteAt implements io.WriterAt.
func (b stateBuffer) WriteAt(data []byte, offset int64) (int, error) {
	if offset+int64(len(data)) > int64(len(b)) {
		return 0, io.ErrShortWrite
	}
	return copy(b[offset:], data), nil
}

// backupTarget returns the buffer for a drive of a Proxmox VE backup, or nil.
func (b importedBoard) backupTarget(drive string) io.WriterAt {
	switch {
	case drive == "drive-efidisk0" && b.variables != nil:
		return b.variables
	case strings.HasPrefix(drive, "drive-tpmstate0") && b.tpmState != nil:
		return b.tpmState
	}
	return nil
}

// detectFirmware chooses UEFI if the source names no firmware, and no BIOS could boot its disk. It reports whether it did. A
// disk that is still compressed tells nothing.
func (c *importJob) detectFirmware(ctx context.Context) bool {
	if c.guest.Firmware != "" || len(c.guest.Disks) == 0 || c.guest.Disks[c.guest.BootDisk].File == "" {
		return false
	}

	source, err := c.set.ResolveDisk(c.guest.Disks[c.guest.BootDisk]) // inspectDisks reports an error
	if err != nil || !(disk.UntrustedImageConverter{Path: c.hardware.Host.QEMUImg}).NeedsUEFI(ctx, source) {
		return false
	}

	c.guest.Firmware, c.work.Foreign.Firmware = convert.UEFI, convert.UEFI
	c.note("it gets UEFI, because its disk has a boot partition only for that")
	return true
}

// planBoard decides on Secure Boot, the TPM and the VM generation ID, and notes which of their state is lost.
func (c *importJob) planBoard(ctx context.Context) {
	if c.guest.Firmware == convert.UEFI {
		c.planVariables(ctx)
	}
	if c.guest.Board.TPM {
		c.planTPM(ctx)
	}

	if c.guest.Board.GenerationID {
		c.board.generationID = new(true)
	}
}

// readsBackup reports whether the board's state arrives only with the disks, in restoreVMA.
func (c *importJob) readsBackup() bool { return c.diskSizes != nil }

func (c *importJob) planVariables(ctx context.Context) {
	secureBoot := c.guest.Board.SecureBoot
	store, err := c.readBoardState(ctx, c.guest.Board.Variables)
	if err == nil && !c.readsBackup() {
		store = convert.VariableStoreIn(store)
		_, err = vm.ImportedFlash(store, vm.HasPlatformKey(store))
		if err == nil {
			secureBoot = vm.HasPlatformKey(store)
		}
	}

	c.work.Foreign.SecureBoot = secureBoot
	if err == nil {
		c.board.variables = store
		return
	}

	c.note(variablesLost, err)
	if !secureBoot {
		c.note("Secure Boot is off; `vmctl vm set %s --secure-boot` turns it on", c.work.VM)
	}
}

func (c *importJob) hasSlotForTPM() bool {
	used := len(c.guest.Disks)
	if c.guest.Firmware == convert.UEFI {
		used++
	}
	return used < specs.MaxDisks
}

func (c *importJob) planTPM(ctx context.Context) {
	missing := c.hardware.MissingPrerequisites(specs.Spec{TPM: new(true)})
	if !c.hasSlotForTPM() {
		missing = fmt.Sprintf("its state counts as a disk, and a guest has at most %d", specs.MaxDisks)
	}
	if missing != "" {
		c.work.Foreign.Left = append(c.work.Foreign.Left, fmt.Sprintf("a TPM and the secrets sealed with it (%s)", missing))
		return
	}

	c.work.Foreign.TPM = true
	state, err := c.readBoardState(ctx, c.guest.Board.TPMState)
	if err == nil && !c.readsBackup() {
		_, err = vm.ImportedTPMDisk(state)
	}
	if err != nil {
		c.note(tpmStateLost, err)
		return
	}

	c.board.tpmState = state
	c.note("its TPM keeps its state, but measures another firmware here, so BitLocker may ask for its recovery key")
}

// readBoardState returns the content of a small volume of the source. For a backup, it returns an empty buffer of that size.
func (c *importJob) readBoardState(ctx context.Context, d convert.Disk) (stateBuffer, error) {
	if d.File == "" {
		return nil, errors.New("the source has no file that vmctl can read them from")
	}
	if c.readsBackup() {
		size := max(c.diskSizes["drive-"+d.Slot], c.diskSizes["drive-"+d.Slot+"-backup"])
		if size == 0 || size > maxBoardState {
			return nil, fmt.Errorf("the backup has no usable %s", d.Slot)
		}
		return make(stateBuffer, size), nil
	}

	source, err := c.set.ResolveDisk(d)
	if err != nil {
		return nil, fmt.Errorf("put the unpacked file next to the guest's definition: %w", err)
	}
	if source.Format != specs.FormatRaw {
		return c.convertBoardState(ctx, source)
	}

	var content []byte
	err = source.WithReader(func(r *io.SectionReader) (err error) {
		content, err = io.ReadAll(io.LimitReader(r, maxBoardState))
		return err
	})
	return content, err
}

func (c *importJob) convertBoardState(ctx context.Context, source disk.SourceImage) ([]byte, error) {
	converter := disk.UntrustedImageConverter{Path: c.hardware.Host.QEMUImg}
	image, err := converter.CheckAndMeasure(ctx, source)
	if err != nil {
		return nil, err
	}
	if image.Size > maxBoardState {
		return nil, fmt.Errorf("%s is too large for that: it has %v", source.Path, specs.Size(image.Size))
	}

	dir, err := os.MkdirTemp(c.StateDir, snapshots.ImportDirPrefix)
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)

	raw := filepath.Join(dir, "state.raw")
	err = os.WriteFile(raw, make([]byte, image.Size), 0o600)
	if err != nil {
		return nil, err
	}
	err = converter.CopyToRaw(ctx, source, raw, func(float64) {})
	if err != nil {
		return nil, err
	}
	return os.ReadFile(raw)
}

// thenWriteBoard extends fill to write the firmware and TPM disks.
func (c *importJob) thenWriteBoard(fill func(context.Context, vm.Layout) error) func(context.Context, vm.Layout) error {
	return func(ctx context.Context, l vm.Layout) error {
		err := fill(ctx, l)
		if err != nil {
			return err
		}
		return errors.Join(c.writeFlash(l), c.writeTPMDisk(l))
	}
}

func (c *importJob) writeFlash(l vm.Layout) error {
	if c.board.variables == nil {
		return nil
	}

	flash, err := vm.ImportedFlash(c.board.variables, c.work.Foreign.SecureBoot)
	if err != nil {
		c.work.Warnings = append(c.work.Warnings, fmt.Sprintf(variablesLost, err))
		return nil
	}
	if vm.HasPlatformKey(c.board.variables) && !c.work.Foreign.SecureBoot {
		c.work.Warnings = append(c.work.Warnings, "it has keys for Secure Boot that its configuration does not mention, and Secure Boot is off")
	}
	return vm.WriteBoardDisk(boardDiskPath(l, specs.BusFirmware), flash)
}

func (c *importJob) writeTPMDisk(l vm.Layout) error {
	if c.board.tpmState == nil {
		return nil
	}

	content, err := vm.ImportedTPMDisk(c.board.tpmState)
	if err != nil {
		c.work.Warnings = append(c.work.Warnings, fmt.Sprintf(tpmStateLost, err))
		return nil
	}
	return vm.WriteBoardDisk(boardDiskPath(l, specs.BusTPM), content)
}

func boardDiskPath(l vm.Layout, bus string) string {
	return l.DiskFile(specs.Disk{Name: bus, Bus: bus, Format: specs.FormatRaw}, false).Path
}
