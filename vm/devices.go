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
)

// ErrState: QEMU does not take a guest's state.
var ErrState = errors.New("load the device state")

// devices is what the state of a machine's devices is saved through again and again.
type devices struct {
	mu    sync.Mutex
	file  *qmp.StateFile // nil before the first time
	flash *Flash         // the same, and without UEFI
	cpuid host.CPUID     // empty before the first time
	synic host.SynIC
}

// SaveDevices returns the state of the devices. The guest must stand still.
func (m *Machine) SaveDevices(ctx context.Context) ([]byte, error) {
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	if m.devices.file == nil {
		file, err := qmp.NewStateFile(ctx, m.monitor)
		if err != nil {
			return nil, err
		}
		m.devices.file = file
	}
	state, err := m.devices.file.Save(ctx, nil)
	if err != nil {
		return nil, err
	}
	a, err := m.annexOf(ctx, state)
	if err == nil {
		state, err = a.addTo(state)
	}
	if err != nil || m.Spec().Firmware != FirmwareUEFI {
		return state, err
	}
	flash, err := Board{m}.flash(ctx)
	if err != nil {
		return nil, err
	}
	return flash.Join(state)
}

// closeBound is how long QEMU may take to let go of a file.
const closeBound = 500 * time.Millisecond

func (d *devices) close() error {
	_ = d.synic.Close() // it was only read
	if d.flash != nil {
		_ = d.flash.Close() // it was only read
	}
	if d.file == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeBound)
	defer cancel()
	return d.file.Close(ctx)
}

// LoadDevices gives a machine that was started Incoming its state, and its screen
// what the memory file ram has of it. It fails with ErrState if the CPU does not fit or QEMU does not take
// that; the machine is of no use then.
func (m *Machine) LoadDevices(ctx context.Context, state []byte, ram string) error {
	state, a, err := m.acceptState(ctx, state)
	if err != nil {
		return err
	}
	for block, page := range a.SynIC {
		if state, err = InsertBeginning(state, block, page); err != nil {
			return fmt.Errorf("%w: %w", ErrState, err)
		}
	}
	if m.Spec().Firmware == FirmwareUEFI {
		devices, variables, err := Split(state)
		if err == nil {
			state, err = InsertBeginning(devices, Block, variables)
		}
		if err != nil {
			return fmt.Errorf("%w: %w", ErrState, err)
		}
	}
	if size := int64(m.Spec().VideoMemory()); size != 0 {
		content, err := Read(ram, int64(m.Spec().RAM()), size)
		if err != nil {
			return err
		}
		if state, err = Insert(state, videoBlock, content); err != nil {
			return fmt.Errorf("%w: %w", ErrState, err)
		}
	}
	if err := qmp.LoadDeviceState(ctx, m.monitor, bytes.NewReader(state)); err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	return nil
}

// DropStaleFiles has QEMU close what an earlier agent has saved states through. The
// guest must run.
func (m *Machine) DropStaleFiles(ctx context.Context) error {
	_, err := qmp.RemoveStaleFDs(ctx, m.monitor)
	return err
}

// Announce tells the network's switches that the guest is here.
func (m *Machine) Announce(ctx context.Context) error { return qmp.AnnounceSelf(ctx, m.monitor) }
