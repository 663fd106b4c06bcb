package vm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// FirmwareTPMAndCDROMs gives access to the firmware, the TPM and the CD-ROM drives of a running
// machine.
type FirmwareTPMAndCDROMs struct{ *Machine }

// prepareTPM sets up swtpm's state directory before QEMU starts. For a boot, it restores the TPM
// state from the hidden disk that stores it. For an incoming guest it clears the directory, because
// the TPM state arrives with the device state.
func prepareTPM(ctx context.Context, r StartRequest) error {
	d, ok := r.Spec.TPMDisk()
	if !ok {
		return nil
	}
	if r.Options.Incoming {
		return r.Layout.TPMStateDir().Reset()
	}
	file := r.Layout.DiskFile(d, r.Options.UseReplicaDisks)
	if err := disk.CheckSelfContained(file.Path, file.Format, r.Layout.InstantRestoreNBDSocket(), d.Name); err != nil {
		return err
	}
	content, err := disk.QEMUImg{Path: r.Host.QEMUImg}.ReadContents(ctx, file.Path, file.Format, r.Layout.Runtime)
	if err != nil {
		return err
	}
	return r.Layout.TPMStateDir().PrepareBoot(content)
}

// SaveTPMState writes swtpm's persistent state, if it has changed, to the hidden disk through which
// that state is replicated. readTPMDisk returns the content of that disk. Nothing is written while
// the guest is paused, because the guest may be about to move to the other host.
func (m FirmwareTPMAndCDROMs) SaveTPMState(ctx context.Context, readTPMDisk func() ([]byte, error)) error {
	if !m.layout.TPMStateDir().HasUnsavedChanges() {
		return nil
	}
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if status, err := m.QueryStatus(ctx); err != nil || status != string(StateRunning) && status != string(StateShutdown) {
			return err
		}
		if err := m.layout.TPMStateDir().SaveToTPMDisk(ctx, m.monitor, m.guard.QEMUPID(), readTPMDisk); err != nil {
			return fmt.Errorf("store the state of the TPM: %w", err)
		}
		return nil
	})
}

// flash returns the guest's UEFI flash, opening it on first use. The caller holds m.devices.mu.
func (m FirmwareTPMAndCDROMs) flash(ctx context.Context) (_ *uefiFlash, err error) {
	if m.devices.flash == nil {
		m.devices.flash, err = openFlash(ctx, m.monitor, m.guard.QEMUPID())
	}
	return m.devices.flash, err
}

// splitFirmware splits a saved state into QEMU's device state and the full content of the firmware
// flash. For UEFI, the flash content includes the variables saved in the state.
func (m FirmwareTPMAndCDROMs) splitFirmware(ctx context.Context, h Host, state []byte) (devices, content []byte, err error) {
	if m.Spec().Firmware != specs.FirmwareUEFI {
		content, err = os.ReadFile(h.Firmware)
		return state, content, err
	}
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	devices, variables, err := splitVariables(state)
	flash, openErr := m.flash(ctx)
	if err = errors.Join(err, openErr); err == nil {
		content, err = flash.Content()
		copy(content, variables)
	}
	return devices, content, err
}

// CDImagePaths returns the path of the image in each CD-ROM drive on this host, or "" for an empty
// drive.
func CDImagePaths(s specs.Spec, l Layout) (paths []string) {
	for _, d := range s.CDROMs {
		paths = append(paths, ISOPathIn(l.BootFilesDir(), d))
	}
	return paths
}

// ChangeCD inserts the ISO image of drive into the CD-ROM drive with the given index. It ejects the
// medium if drive is empty or this host has no copy of the image.
func (m FirmwareTPMAndCDROMs) ChangeCD(ctx context.Context, index int, drive specs.Drive) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		return changeMedium(ctx, m.monitor, index, ISOPathIn(m.layout.BootFilesDir(), drive))
	})
}
