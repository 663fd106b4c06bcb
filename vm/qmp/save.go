package qmp

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// ErrNotDeviceState means that the data is not a device state saved by QEMU.
var ErrNotDeviceState = errors.New("not a QEMU device state")

// stateMagic ("QEVM") starts every device state and migration stream.
const stateMagic = 0x5145564d

const saveCommand = "xen-save-devices-state"

// saveArguments make QEMU write the device state to an fdset. live must be false: with the default of true,
// QEMU inactivates the disks of a stopped guest and aborts on the second call.
func saveArguments(set int64) any {
	return struct {
		Filename string `json:"filename"`
		Live     bool   `json:"live"`
	}{fdsetPath(set), false}
}

// DeviceStateFile repeatedly saves a guest's device state through one memfd that QEMU keeps open.
// Each save takes one command and leaks no descriptor. A DeviceStateFile is valid for the life of
// the connection and is not safe for concurrent use.
type DeviceStateFile struct {
	c     FDPassingExecutor
	set   int64
	read  *os.File // the memfd
	write *os.File // the same memfd, opened write-only; it shares its offset with QEMU's descriptor
	// broken means that a save was abandoned and QEMU may still be writing.
	broken bool
}

// NewDeviceStateFile creates the memfd and passes it to QEMU.
func NewDeviceStateFile(ctx context.Context, c FDPassingExecutor) (*DeviceStateFile, error) {
	s := &DeviceStateFile{c: c}
	if err := s.open(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

func (s *DeviceStateFile) open(ctx context.Context) error {
	fd, err := unix.MemfdCreate("device-state", unix.MFD_CLOEXEC)
	if err != nil {
		return fmt.Errorf("qmp: memory file for the device state: %w", err)
	}
	read := os.NewFile(uintptr(fd), "device-state")
	write, err := reopenWriteOnly(read)
	if err != nil {
		_ = read.Close()
		return fmt.Errorf("qmp: memory file for the device state: %w", err)
	}
	set, err := addFD(ctx, s.c, write)
	if err != nil {
		_, _ = read.Close(), write.Close()
		return err
	}
	s.read, s.write, s.set = read, write, set
	return nil
}

// Save saves and returns the device state of the stopped guest, reusing buf if it is large enough.
// If an error leaves it unknown whether QEMU is still writing, the next Save uses a new file.
func (s *DeviceStateFile) Save(ctx context.Context, buf []byte) ([]byte, error) {
	if s.broken {
		if err := s.replaceFile(ctx); err != nil {
			return nil, err
		}
	}
	// QEMU truncates the file but keeps writing at the previous offset.
	if _, err := s.write.Seek(0, io.SeekStart); err != nil {
		return nil, fmt.Errorf("qmp: rewind the state file: %w", err)
	}
	if err := s.c.Execute(ctx, saveCommand, saveArguments(s.set), nil); err != nil {
		var qemuErr *Error
		s.broken = !errors.As(err, &qemuErr) && !errors.Is(err, ErrNotSent)
		return nil, err
	}
	return s.readState(buf)
}

// PredictCheckpoints makes c send each of the commands that stop, save and continue the guest ahead of time.
func (s *DeviceStateFile) PredictCheckpoints(c *Client) error {
	return errors.Join(c.SendAhead("stop", saveCommand, saveArguments(s.set)), c.SendAhead(saveCommand, "cont", nil), c.SendAhead("cont", "stop", nil))
}

func (s *DeviceStateFile) readState(buf []byte) ([]byte, error) {
	info, err := s.read.Stat()
	if err != nil {
		return nil, fmt.Errorf("qmp: size of the device state: %w", err)
	}
	size := int(info.Size())
	if cap(buf) < size {
		buf = make([]byte, size)
	}
	buf = buf[:size]
	if _, err := s.read.ReadAt(buf, 0); err != nil {
		return nil, fmt.Errorf("qmp: read the device state: %w", err)
	}
	if err := checkState(buf); err != nil {
		return nil, fmt.Errorf("qmp: QEMU saved %d bytes: %w", size, err)
	}
	return buf, nil
}

// replaceFile switches to a new memfd. QEMU may not close the old one while the guest is stopped,
// so each abandoned save can leak one file until RemoveStaleFDSets.
func (s *DeviceStateFile) replaceFile(ctx context.Context) error {
	read, write, set := s.read, s.write, s.set
	if err := s.open(ctx); err != nil {
		return err
	}
	_, _ = read.Close(), write.Close()
	s.broken = false
	_ = removeFD(ctx, s.c, set)
	return nil
}

// Close closes the memfd. QEMU closes its descriptor only if the guest is running.
func (s *DeviceStateFile) Close(ctx context.Context) error {
	err := removeFD(ctx, s.c, s.set)
	_, _ = s.read.Close(), s.write.Close()
	if errors.Is(err, ErrClosed) {
		return nil // QEMU closes its descriptor with the connection
	}
	return err
}

func checkState(state []byte) error {
	if len(state) < 8 || binary.BigEndian.Uint32(state) != stateMagic {
		return ErrNotDeviceState
	}
	return nil
}
