package guests

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// checkBoardChange refuses a change of firmware, Secure Boot or TPM that the user has not asked for, but that follows from defaults.
func checkBoardChange(old, requested, complete specs.Spec) error {
	board := func(s specs.Spec) []any { return []any{s.Firmware, s.SecureBoot, s.TPM} }
	switch {
	case complete.OS != old.OS && !reflect.DeepEqual(board(old), board(complete)):
		return api.Errorf(api.Usage, "change %s: os selects the hardware of a new guest, and cannot change", old.Name).
			WithHint("Use --firmware, --secure-boot, --tpm and --bus.")
	case !specs.HaveSameBoard(requested, complete):
		return api.Errorf(api.Usage, "change %s: that would also change its firmware, Secure Boot or TPM", old.Name).
			WithHint("Name each change. Secure Boot needs --firmware uefi, and a disk that boots with UEFI.")
	case specs.HaveSameBoard(old, complete) && len(complete.BoardDisksNotIn(old)) > 0:
		return checkSameKernelAndDisks(old, complete)
	}
	return nil
}

// changeBoard creates the new firmware and TPM disks of a stopped guest, calls change to store its spec, and keeps the files of the
// former ones. After a crash, whichever files the spec does not name are kept like those of any removed disk.
func (e *Editor) changeBoard(ctx context.Context, g *guest.Guest, spec specs.Spec, change func() error) (warnings []string, _ error) {
	old := g.Spec()
	added := spec.BoardDisksNotIn(old)
	contents := map[string][]byte{}
	for _, d := range added {
		content, err := e.boardDiskContent(ctx, g, spec, d)
		if err != nil {
			return nil, api.Errorf(api.Conflict, "change %s: %v", old.Name, err)
		}
		contents[d.Name] = content
	}

	err := g.Hardware.PrepareBoardChange(ctx)
	if err != nil {
		return nil, err
	}
	for _, d := range added {
		err = errors.Join(err, e.createBoardDisk(g, d, contents[d.Name]))
	}
	if err == nil {
		err = change()
	}

	if len(old.BoardDisksNotIn(spec)) > 0 {
		warnings = append(warnings, fmt.Sprintf("the former firmware or TPM of %s is kept in a file; `vmctl events` names it", old.Name))
	}
	if old.HasTPM() {
		warnings = append(warnings, fmt.Sprintf("a disk of %s that its TPM unlocks, as with BitLocker, will ask for its recovery key", old.Name))
	}
	return warnings, errors.Join(err, g.RemovedDisks.KeepRemovedDisks(ctx))
}

func (e *Editor) boardDiskContent(ctx context.Context, g *guest.Guest, spec specs.Spec, d specs.Disk) ([]byte, error) {
	if d.Bus == specs.BusTPM {
		missing := e.hardware.MissingPrerequisites(specs.Spec{UUID: spec.UUID, TPM: spec.TPM})
		if missing != "" {
			return nil, errors.New(missing)
		}
		return make([]byte, specs.TPMDiskSize), nil
	}

	flash, hasFlash := g.Spec().FirmwareDisk()
	if !hasFlash {
		return vm.ChangedFlash(nil, spec.HasSecureBoot())
	}
	former, err := e.readFlash(ctx, g, flash)
	if err != nil {
		return nil, err
	}
	return vm.ChangedFlash(former, spec.HasSecureBoot())
}

func (e *Editor) readFlash(ctx context.Context, g *guest.Guest, flash specs.Disk) ([]byte, error) {
	file := g.DiskFile(flash)
	err := disk.CheckSelfContained(file.Path, file.Format, g.Layout.InstantRestoreNBDSocket(), flash.Name)
	if err != nil {
		return nil, err
	}
	return vm.QEMUImgFor(e.hardware.Host, g.Layout).ReadContents(ctx, file.Path, file.Format, g.Layout.State)
}

func (e *Editor) createBoardDisk(g *guest.Guest, d specs.Disk, content []byte) error {
	file := g.DiskFile(d)
	usual := file.Path
	// After a restore or relocation, that path may belong to another disk or be awaiting deletion.
	for n := 2; !disk.IsMissing(file.Path) || slices.Contains(g.State().LocalState().Unused, file.Path); n++ {
		if n > specs.MaxDisks {
			return fmt.Errorf("create disk %s of %s: no file name is free in %s", d.Name, g.Name(), g.Layout.DisksDir())
		}
		file.Path = vm.UnusedDiskPath(g.Layout.DisksDir(), fmt.Sprintf("%s-%d", d.Name, n), file.Format)
	}

	if file.Path != usual {
		err := g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile(d.Name, file) })
		if err != nil {
			return err
		}
	}
	return vm.WriteBoardDisk(file.Path, content)
}
