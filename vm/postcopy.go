package vm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"vmctl/vm/postcopy"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// In post-copy a guest resumes before its memory has arrived: QEMU has the device state and
// requests each missing page on demand. Until the transfer is complete nobody may read or map the
// guest's memory file, because a read would allocate the page and leave it zero.

const (
	ramBlock       = "ram"      // QEMU's name for the guest's RAM
	biosBlock      = "isa-bios" // QEMU's RAM block with a copy of the last part of the firmware flash
	postcopyFDName = "vmctl-feed"
)

// errPostcopyUnsupported means that this host cannot receive the guest by post-copy.
var errPostcopyUnsupported = errors.New("this host does not support post-copy")

// PreparePostcopy enables post-copy on a machine that was started with StartOptions.Incoming and
// empty memory.
func (m *Machine) PreparePostcopy(ctx context.Context) error {
	if err := qmp.EnablePostcopy(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", errPostcopyUnsupported, err)
	}
	_, err := m.auxiliaryRAMBlocks(ctx, nil, nil, annex{})
	return err
}

// LoadPostcopy loads the device state and the video memory after PreparePostcopy. It returns the
// Source through which the caller sends RAM pages to QEMU. QEMU already requests pages while it
// loads the devices. Call AwaitPostcopyLoaded to wait until the guest can be resumed.
func (m *Machine) LoadPostcopy(ctx context.Context, h Host, deviceState, vram []byte) (_ *postcopy.Source, err error) {
	deviceState, a, err := m.acceptState(ctx, deviceState)
	if err != nil {
		return nil, err
	}
	deviceState, flash, err := FirmwareTPMAndCDROMs{m}.splitFirmware(ctx, h, deviceState)
	if err != nil {
		return nil, fmt.Errorf("read the firmware: %w", err)
	}
	if m.HasHostUSB() {
		deviceState = withUSBUnplugsAtLoad(deviceState)
	}
	blocks, err := m.auxiliaryRAMBlocks(ctx, flash, vram, a)
	if err != nil {
		return nil, err
	}
	qemuEnd, agentEnd, err := postcopy.SocketPair()
	if err != nil {
		return nil, err
	}
	defer qemuEnd.Close()
	defer agentEnd.Close()
	if err := qmp.StartIncomingMigration(ctx, m.monitor, qemuEnd, agentEnd, postcopyFDName); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
	}
	conn, err := net.FileConn(agentEnd) // call this after StartIncomingMigration, because QEMU makes the shared socket blocking and FileConn undoes that
	if err != nil {
		return nil, fmt.Errorf("connect to QEMU: %w", err)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	pages, err := postcopy.Start(conn, deviceState, ramBlock, int64(m.Spec().RAMSize()), blocks)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%w: %w", ErrDeviceStateLoad, err), conn.Close())
	}
	return pages, nil
}

// AwaitPostcopyLoaded waits until the guest can be resumed after LoadPostcopy. Meanwhile the caller
// must answer the page requests of the Source that LoadPostcopy returned.
func (m *Machine) AwaitPostcopyLoaded(ctx context.Context) error {
	if err := qmp.AwaitDeviceStateLoaded(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", ErrDeviceStateLoad, err)
	}
	return nil
}

// IsPostcopyComplete reports whether all of the guest's memory has arrived.
func (m *Machine) IsPostcopyComplete(ctx context.Context) (bool, error) {
	return qmp.IsMigrationCompleted(ctx, m.monitor)
}

// ClosePostcopyStream makes QEMU close the descriptor on which it received the guest's memory.
func (m *Machine) ClosePostcopyStream(ctx context.Context) error {
	return qmp.CloseFD(ctx, m.monitor, postcopyFDName)
}

// auxiliaryRAMBlocks returns QEMU's RAM blocks other than the guest's RAM, with their content. They
// must be sent again, because QEMU discards them when post-copy starts and a reboot needs the
// firmware.
func (m *Machine) auxiliaryRAMBlocks(ctx context.Context, flash, vram []byte, a annex) (blocks []postcopy.RAMBlock, err error) {
	sizes, err := qmp.RAMBlockSizes(ctx, m.monitor)
	if err != nil {
		return nil, err
	}
	if sizes[ramBlock] != int64(m.Spec().RAMSize()) {
		return nil, fmt.Errorf("%w: QEMU has unexpected RAM blocks %v", errPostcopyUnsupported, sizes)
	}
	for name, size := range sizes {
		block := postcopy.RAMBlock{Name: name, Size: size, Content: a.SynIC[name]}
		switch {
		case name == ramBlock:
			continue
		case name == flashBlock:
			block.Content = flash
		case name == biosBlock:
			block.Content = flash[max(0, int64(len(flash))-size):]
		case name == videoBlock:
			block.Content = vram
		case name == ppiBlock:
			block.Content = a.PPI
		}
		blocks = append(blocks, block)
	}
	slices.SortFunc(blocks, func(a, b postcopy.RAMBlock) int { return strings.Compare(a.Name, b.Name) })
	return blocks, nil
}

// ReattachPostcopy reattaches to a post-copy transfer after an agent restart; see postcopy.Reattach.
func ReattachPostcopy(ctx context.Context, qemuPID int, l Layout, memory specs.Size) (*postcopy.Source, error) {
	return postcopy.Reattach(ctx, qemuPID, l.RAMPath(), ramBlock, int64(memory))
}
