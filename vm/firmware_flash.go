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

// Block is QEMU's name for the memory of the flash.
const Block = "system.flash0"

const (
	page = 4096
	// top is where the flash ends, as the guest sees it.
	top = 1 << 32
	// mostVariables covers their store in every build of OVMF: 528 KiB in that of 4 MiB.
	mostVariables = 528 << 10
	// mark ends a state that has variables: QEMU's own ends with a zero.
	mark = "VARS"
)

// Flash is that of a QEMU that runs. QEMU reads the disk once, at its start, and writes all of its
// copy back after it has loaded a state: a standby would bring old variables back.
type Flash struct {
	process       *os.File
	address, size int64
}

// Open finds the flash in the process that answers monitor. It fails in the moment in which the
// guest writes to it.
func Open(ctx context.Context, monitor qmp.Executor, pid int) (_ *Flash, err error) {
	f := &Flash{}
	// Before QEMU is asked: if it answers then, this is its memory.
	if f.process, err = os.Open(fmt.Sprintf("/proc/%d/mem", pid)); err != nil {
		return nil, fmt.Errorf("find the guest's firmware: %w", err)
	}
	sizes, err := qmp.Blocks(ctx, monitor)
	if f.size = sizes[Block]; err == nil {
		f.address, err = qmp.HostAddress(ctx, monitor, top-f.size, Block)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("find the guest's firmware: %w", err), f.Close())
	}
	return f, nil
}

// Close lets go of the process.
func (f *Flash) Close() error { return f.process.Close() }

// Content is all of it.
func (f *Flash) Content() ([]byte, error) { return f.read(f.size) }

func (f *Flash) read(size int64) ([]byte, error) {
	content := make([]byte, size)
	if _, err := f.process.ReadAt(content, f.address); err != nil {
		return nil, fmt.Errorf("read the guest's firmware: %w", err)
	}
	return content, nil
}

// Join adds the variables to the state of a guest that stands still.
func (f *Flash) Join(state []byte) ([]byte, error) {
	variables, err := f.read(min(f.size, mostVariables))
	if err != nil {
		return nil, err
	}
	return join(state, variables), nil
}

func join(state, variables []byte) []byte {
	// The header of their volume says where they end. What follows is code, which does not compress.
	const lengthAt = 0x20
	if n := binary.LittleEndian.Uint64(variables[lengthAt:]); n > 0 && n < uint64(len(variables)) && n%page == 0 {
		variables = variables[:n]
	}
	packed := s2.Encode(nil, variables)
	return append(binary.BigEndian.AppendUint32(append(state, packed...), uint32(len(packed))), mark...)
}

var errVariables = errors.New("the state lacks the variables of the guest's firmware")

// Split takes apart what Join gave. The variables are the beginning of the flash.
func Split(joined []byte) (state, variables []byte, err error) {
	rest, ok := bytes.CutSuffix(joined, []byte(mark))
	end := len(rest) - 4
	if !ok || end < 0 {
		return nil, nil, errVariables
	}
	start := end - int(binary.BigEndian.Uint32(rest[end:]))
	if start < 0 {
		return nil, nil, errVariables
	}
	if n, err := s2.DecodedLen(rest[start:end]); err != nil || n > mostVariables {
		return nil, nil, errVariables
	}
	variables, err = s2.Decode(nil, rest[start:end])
	return rest[:start:start], variables, err
}
