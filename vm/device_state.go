package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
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
	ppi   ppiReader

	buffer    []byte // for what QEMU has saved; callers get a copy
	predicted bool   // the monitor sends the commands of a checkpoint ahead
}

// SaveDevices returns QEMU's device state, extended with the annex and any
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
	resumeTPMHold := m.suspendTPMHold()
	state, err := m.devices.file.Save(ctx, m.devices.buffer)
	resumeTPMHold(ctx)
	if err != nil {
		return nil, err
	}
	m.devices.buffer = state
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
	d.ppi.close()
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
	state, err = m.withPPI(ctx, state, a.PPI)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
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
	var superSpeedPorts []int
	if m.HasHostUSB() {
		superSpeedPorts = superSpeedUSBPorts(state)
		state = withUSBUnplugsAtLoad(state)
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
	for _, port := range superSpeedPorts {
		if err := m.disconnectSuperSpeed(ctx, port); err != nil { // the guest's memory is worth more than this port
			m.log.Warn("cannot tell the guest that its former USB 3 device is gone", "port", port+1, "error", err)
		}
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

// annex holds data that belongs to a device state but that QEMU does not save: the guest's CPUID,
// its SynIC pages and the memory of its TPM.
//
// The annex is stored as JSON in the first section of the state, after an empty nested migration
// stream, where QEMU skips it. States that release 0.2.0 has saved have none.
type annex struct {
	CPU host.CPUID `json:"cpu"`
	// SynIC holds the Hyper-V SynIC pages, keyed by RAM block name.
	SynIC map[string][]byte `json:"synic,omitempty"`
	// PPI holds the fields of the TPM's Physical Presence Interface, if QEMU has it.
	PPI []byte `json:"ppi,omitempty"`
}

const (
	// packagedCommand is the encoding of QEMU's MIG_CMD_PACKAGED without its argument, the length
	// of the nested stream.
	packagedCommand = "\x08\x00\x07\x00\x04"
	// annexMark precedes the JSON that vmctl adds to a device state. Its zero byte is QEMU's
	// end-of-stream marker, so QEMU ignores the JSON.
	annexMark = "\x00vmctl"
	// maxAnnex limits the bytes that vmctl adds to a device state, because a state may come from an
	// untrusted export file. The limit has room for the Hyper-V SynIC pages of 255 vCPUs.
	maxAnnex = 4 << 20
)

var errAnnex = errors.New("the record of the guest's CPU is damaged")

// addTo returns a copy of QEMU's device state with a, encoded as JSON, inserted after the header.
func (a annex) addTo(state []byte) ([]byte, error) {
	body, err := json.Marshal(a)
	if err != nil {
		return nil, err
	}
	length := binary.BigEndian.AppendUint32(nil, uint32(len(annexMark)+len(body)))
	return slices.Concat(state[:streamHeaderSize], []byte(packagedCommand), length, []byte(annexMark), body, state[streamHeaderSize:]), nil
}

// cutAnnex splits a device state into QEMU's part and the annex. The annex is empty if the state has none.
func cutAnnex(state []byte) (rest []byte, a annex, err error) {
	nested, ok := bytes.CutPrefix(state[min(streamHeaderSize, len(state)):], []byte(packagedCommand))
	if !ok {
		return state, a, nil
	}
	if len(nested) < 4 || uint64(binary.BigEndian.Uint32(nested)) > uint64(len(nested)-4) {
		return nil, a, errAnnex
	}
	end := 4 + int(binary.BigEndian.Uint32(nested))
	body, ok := bytes.CutPrefix(nested[4:end], []byte(annexMark))
	if !ok || len(body) > maxAnnex || json.Unmarshal(body, &a) != nil || len(a.PPI) > ppiFieldsSize {
		return nil, a, errAnnex
	}
	for name, page := range a.SynIC {
		if !host.IsSynICRAMBlock(name) || len(page) != 4096 {
			return nil, a, errAnnex
		}
	}
	return slices.Concat(state[:streamHeaderSize], nested[end:]), a, nil
}

// collectAnnex returns the annex to store with a device state that was just saved.
// The caller holds m.devices.mu.
func (m *Machine) collectAnnex(ctx context.Context, state []byte) (a annex, err error) {
	if a.CPU, err = m.cpuidLocked(ctx); err != nil {
		return a, err
	}
	if m.Spec().HasTPM() {
		a.PPI, err = m.devices.ppi.readFields(ctx, m.monitor, m.guard.QEMUPID())
		if err != nil {
			return a, err
		}
	}
	if specs.HasHyperVFlags(m.Spec().CPU) {
		a.SynIC, err = m.devices.synic.ReadPages(ctx, m.monitor, m.guard.QEMUPID(), state)
	}
	return a, err
}

// CPUID returns the CPU features that the machine offers its guest. It asks QEMU only once, so a
// standby that calls it in advance saves a failover that time.
func (m *Machine) CPUID(ctx context.Context) (host.CPUID, error) {
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	return m.cpuidLocked(ctx)
}

func (m *Machine) cpuidLocked(ctx context.Context) (_ host.CPUID, err error) {
	if m.devices.cpuid.Words == nil {
		m.devices.cpuid, err = host.QueryCPUID(ctx, m.monitor, m.Spec().Accel == specs.AccelKVM)
	}
	return m.devices.cpuid, err
}

// acceptState splits a saved device state into QEMU's part and the annex. It fails with
// ErrDeviceStateLoad if this machine's CPU lacks a feature that the saved guest has seen.
func (m *Machine) acceptState(ctx context.Context, state []byte) ([]byte, annex, error) {
	state, a, err := cutAnnex(state)
	if err == nil && a.CPU.Words != nil {
		var localCPU host.CPUID
		if localCPU, err = m.CPUID(ctx); err == nil {
			err = host.CheckCPUCompatibility(a.CPU, localCPU)
		}
	}
	if err != nil {
		return nil, a, fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
	}
	if mayLoseVLANFilter(m.Spec()) {
		state = withoutVLANFilters(state)
	}
	if m.HasHostUSB() {
		state = withIdleUSBInterrupters(state)
	}
	return withWriteCacheModes(state), a, nil
}
