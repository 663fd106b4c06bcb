package vm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/vm/disk"
)

// Board is the firmware, the TPM and the CD drives of a machine that runs.
type Board struct{ *Machine }

// prepareTPM has swtpm find what the guest's TPM knows.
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

// StoreTPM writes what the guest's TPM has learned to its disk, which read reads. Nothing is written
// while the guest stands still: it may be about to be another host's.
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

// flash is the guest's UEFI. The caller holds m.devices.
func (m Board) flash(ctx context.Context) (_ *Flash, err error) {
	if m.devices.flash == nil {
		m.devices.flash, err = Open(ctx, m.monitor, m.guard.PID())
	}
	return m.devices.flash, err
}

// firmwareOf divides a state into that of the devices, and all of the flash.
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

// CDs are the files in the guest's drives on this host; empty: none.
func CDs(s Spec, l Layout) (paths []string) {
	for _, d := range s.CDROMs {
		paths = append(paths, d.In(l.Boot()))
	}
	return paths
}

// LoadCD changes what is in a drive.
func (m Board) LoadCD(ctx context.Context, drive int, d Drive) error {
	return m.Exclusive(ctx, func(ctx context.Context) error { return Load(ctx, m.monitor, drive, d.In(m.layout.Boot())) })
}
