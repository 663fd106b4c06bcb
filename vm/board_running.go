package vm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/vm/disk"
)

// Board gives access to the firmware, the TPM and the CD-ROM drives of a running machine.
type Board struct{ *Machine }

// prepareTPM sets up swtpm's state directory for a start: from the TPM disk for a boot, or empty
// for an incoming state.
func prepareTPM(ctx context.Context, r Request) error {
	i := r.Spec.diskOn(BusTPM)
	if i < 0 {
		return nil
	}
	if r.Options.Incoming {
		return r.Layout.TPM().Empty()
	}
	file := r.Layout.Disk(r.Spec.Disks[i], r.Options.Replica)
	if err := disk.Alone(file.Path, file.Format, r.Layout.Backing(), r.Spec.Disks[i].Name); err != nil {
		return err
	}
	content, err := disk.Tool{Path: r.Host.QEMUImg}.Content(ctx, file.Path, file.Format, r.Layout.Runtime)
	if err != nil {
		return err
	}
	return r.Layout.TPM().Boot(content)
}

// StoreTPM writes the TPM's persistent state to the TPM disk if it has changed. read returns the
// content of that disk. Nothing is written while the guest is paused, because another host may be
// about to become its owner.
func (m Board) StoreTPM(ctx context.Context, read func() ([]byte, error)) error {
	if !m.layout.TPM().Changed() {
		return nil
	}
	return m.Exclusive(ctx, func(ctx context.Context) error {
		if does, err := m.Doing(ctx); err != nil || does != string(StateRunning) {
			return err
		}
		if err := m.layout.TPM().Store(ctx, m.monitor, m.guard.PID(), read); err != nil {
			return fmt.Errorf("store the state of the TPM: %w", err)
		}
		return nil
	})
}

// flash returns the guest's UEFI flash, opening it on first use. The caller holds m.devices.mu.
func (m Board) flash(ctx context.Context) (_ *Flash, err error) {
	if m.devices.flash == nil {
		m.devices.flash, err = Open(ctx, m.monitor, m.guard.PID())
	}
	return m.devices.flash, err
}

// splitFirmware splits a saved state into QEMU's device state and the full content of the flash.
func (m Board) firmwareOf(ctx context.Context, h Host, state []byte) (devices, content []byte, err error) {
	if m.Spec().Firmware != FirmwareUEFI {
		content, err = os.ReadFile(h.Firmware)
		return state, content, err
	}
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	devices, variables, err := Split(state)
	flash, failed := m.flash(ctx)
	if err = errors.Join(err, failed); err == nil {
		content, err = flash.Content()
		copy(content, variables)
	}
	return devices, content, err
}

// CDPaths returns the path of the image in each CD-ROM drive on this host, or "" for an empty
// drive.
func CDs(s Spec, l Layout) (paths []string) {
	for _, d := range s.CDROMs {
		paths = append(paths, d.In(l.Boot()))
	}
	return paths
}

// ChangeCD inserts the image of d into the given drive, or ejects the medium if d has none on this
// host.
func (m Board) LoadCD(ctx context.Context, drive int, d Drive) error {
	return m.Exclusive(ctx, func(ctx context.Context) error { return Load(ctx, m.monitor, drive, d.In(m.layout.Boot())) })
}
