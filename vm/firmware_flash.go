package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"github.com/klauspost/compress/s2"

	"vmctl/vm/qmp"
)

// flashBlock is the name of the flash's RAM block in QEMU.
const flashBlock = "system.flash0"

const (
	flashPageSize = 4096
	// flashEndAddress is the guest-physical address at which the flash ends.
	flashEndAddress = 1 << 32
	// maxVariableStore covers the variable store of every OVMF build. The 4 MiB build has 528 KiB.
	maxVariableStore = 528 << 10
	// variablesTrailer marks the end of a device state to which vmctl has appended UEFI variables.
	// A state without them never matches, because QEMU ends its states with a zero byte.
	variablesTrailer = "VARS"
)

// uefiFlash reads the UEFI flash from the memory of a running QEMU, so that the UEFI variables can
// be saved with each device state. Replicating the flash image is not enough: a standby QEMU reads
// the image only at startup, and writes that stale copy back after it has loaded a state.
type uefiFlash struct {
	process       *os.File
	address, size int64
}

// openFlash locates the UEFI flash in the memory of the QEMU process pid, using that QEMU's
// monitor. It fails while the guest is writing to the flash.
func openFlash(ctx context.Context, monitor qmp.Executor, pid int) (_ *uefiFlash, err error) {
	f := &uefiFlash{}
	// Open /proc/PID/mem first: if QEMU answers afterwards, the PID cannot have been reused.
	if f.process, err = os.Open(fmt.Sprintf("/proc/%d/mem", pid)); err != nil {
		return nil, fmt.Errorf("find the guest's firmware: %w", err)
	}
	sizes, err := qmp.RAMBlockSizes(ctx, monitor)
	if f.size = sizes[flashBlock]; err == nil {
		f.address, err = qmp.HostAddressInRegion(ctx, monitor, flashEndAddress-f.size, flashBlock)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("find the guest's firmware: %w", err), f.Close())
	}
	return f, nil
}

// Close closes the handle to QEMU's memory.
func (f *uefiFlash) Close() error { return f.process.Close() }

// Content returns the whole flash image.
func (f *uefiFlash) Content() ([]byte, error) { return f.read(f.size) }

func (f *uefiFlash) read(size int64) ([]byte, error) {
	content := make([]byte, size)
	if _, err := f.process.ReadAt(content, f.address); err != nil {
		return nil, fmt.Errorf("read the guest's firmware: %w", err)
	}
	return content, nil
}

// AppendVariables appends the compressed UEFI variables to a device state. The guest must be
// paused.
func (f *uefiFlash) AppendVariables(state []byte) ([]byte, error) {
	variables, err := f.read(min(f.size, maxVariableStore))
	if err != nil {
		return nil, err
	}
	return appendVariables(state, variables), nil
}

func appendVariables(state, variables []byte) []byte {
	// Save only the variable store, whose length is in the firmware volume header. The firmware
	// code after it does not compress.
	const lengthAt = 0x20
	if n := binary.LittleEndian.Uint64(variables[lengthAt:]); n > 0 && n < uint64(len(variables)) && n%flashPageSize == 0 {
		variables = variables[:n]
	}
	compressed := s2.Encode(nil, variables)
	return append(binary.BigEndian.AppendUint32(append(state, compressed...), uint32(len(compressed))), variablesTrailer...)
}

var errVariables = errors.New("the state lacks the variables of the guest's firmware")

// splitVariables reverses AppendVariables. The variables are the first bytes of the flash.
func splitVariables(joined []byte) (state, variables []byte, err error) {
	rest, ok := bytes.CutSuffix(joined, []byte(variablesTrailer))
	end := len(rest) - 4
	if !ok || end < 0 {
		return nil, nil, errVariables
	}
	start := end - int(binary.BigEndian.Uint32(rest[end:]))
	if start < 0 {
		return nil, nil, errVariables
	}
	if n, err := s2.DecodedLen(rest[start:end]); err != nil || n > maxVariableStore {
		return nil, nil, errVariables
	}
	variables, err = s2.Decode(nil, rest[start:end])
	return rest[:start:start], variables, err
}
