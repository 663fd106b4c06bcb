package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/vm/host"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// ErrDeviceStateLoad means that a device state could not be loaded.
var ErrDeviceStateLoad = errors.New("load the device state")

// deviceStateSaver caches the resources needed to save a machine's device state repeatedly.
type deviceStateSaver struct {
	mu    sync.Mutex
	file  *qmp.DeviceStateFile // nil until first used
	flash *uefiFlash           // nil until first used, and without UEFI
	cpuid host.CPUID           // empty until first used
	synic host.SynICPageReader

	predicted bool // the monitor sends the commands of a checkpoint ahead
}

// SaveDevices returns QEMU's device state, extended with the guest's CPUID, its SynIC pages and any
// UEFI variables. The guest must be paused.
func (m *Machine) SaveDevices(ctx context.Context) ([]byte, error) {
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	if m.devices.file == nil {
		file, err := qmp.NewDeviceStateFile(ctx, m.monitor)
		if err != nil {
			return nil, err
		}
		m.devices.file = file
	} else if m.client != nil && !m.devices.predicted { // a guest that is saved twice will be saved often
		if err := m.devices.file.PredictCheckpoints(m.client); err != nil {
			return nil, err
		}
		m.devices.predicted = true
	}
	state, err := m.devices.file.Save(ctx, nil)
	if err != nil {
		return nil, err
	}
	a, err := m.collectAnnex(ctx, state)
	if err == nil {
		state, err = a.addTo(state)
	}
	if err != nil || m.Spec().Firmware != specs.FirmwareUEFI {
		return state, err
	}
	flash, err := FirmwareTPMAndCDROMs{m}.flash(ctx)
	if err != nil {
		return nil, err
	}
	return flash.AppendVariables(state)
}

// stateFileCloseTimeout is how long QEMU may take to close the state file.
const stateFileCloseTimeout = 500 * time.Millisecond

func (d *deviceStateSaver) close() error {
	_ = d.synic.Close() // opened read-only, so the error does not matter
	if d.flash != nil {
		_ = d.flash.Close() // opened read-only, so the error does not matter
	}
	if d.file == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), stateFileCloseTimeout)
	defer cancel()
	return d.file.Close(ctx)
}

// LoadDeviceState loads a device state into a machine that was started with StartOptions.Incoming,
// and restores the video memory from the memory file at ramPath. It fails with ErrDeviceStateLoad if
// the CPU is incompatible or QEMU rejects the state; the machine is then unusable.
func (m *Machine) LoadDeviceState(ctx context.Context, state []byte, ramPath string) error {
	state, a, err := m.acceptState(ctx, state)
	if err != nil {
		return err
	}
	for block, page := range a.SynIC {
		if state, err = insertRAMBlockPrefix(state, block, page); err != nil {
			return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
		}
	}
	if m.Spec().Firmware == specs.FirmwareUEFI {
		devices, variables, err := splitVariables(state)
		if err == nil {
			state, err = insertRAMBlockPrefix(devices, flashBlock, variables)
		}
		if err != nil {
			return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
		}
	}
	if size := int64(m.Spec().VideoMemory()); size != 0 {
		content, err := ReadVRAMCopy(ramPath, int64(m.Spec().RAMSize()), size)
		if err != nil {
			return err
		}
		if state, err = InsertRAMBlock(state, videoBlock, content); err != nil {
			return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
		}
	}
	if err := qmp.LoadDeviceState(ctx, m.monitor, bytes.NewReader(state)); err != nil {
		return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
	}
	return nil
}

// CloseStaleDeviceStateFDs makes QEMU close the descriptors that a previous agent process passed to
// it for saving the device state. The guest must be running, because QEMU does not close them while
// the guest is paused.
func (m *Machine) CloseStaleDeviceStateFDs(ctx context.Context) error {
	_, err := qmp.RemoveStaleFDSets(ctx, m.monitor)
	return err
}

// AnnounceSelf sends announcement frames so that network switches learn the guest's new location.
func (m *Machine) AnnounceSelf(ctx context.Context) error { return qmp.AnnounceSelf(ctx, m.monitor) }
