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
)

// In post-copy a guest resumes before its memory has arrived: QEMU has the device state and
// requests each missing page on demand. Until the transfer is complete nobody may read or map the
// guest's memory file, because a read would allocate the page and leave it zero.

const (
	ramBlock  = "ram"      // QEMU's name for the guest's RAM
	biosBlock = "isa-bios" // alias of the end of the flash
	feedName  = "vmctl-feed"
)

// ErrPostcopyUnsupported means that this host cannot receive the guest by post-copy.
var ErrAhead = errors.New("this host cannot run a guest before its memory is there")

// PreparePostcopy enables post-copy on a machine that was started with Options.Incoming and empty
// memory.
func (m *Machine) ExpectMemory(ctx context.Context) error {
	if err := qmp.ExpectPostcopy(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", ErrAhead, err)
	}
	_, err := m.otherMemory(ctx, nil, nil, nil)
	return err
}

// LoadPostcopy loads the device state and the video memory after PreparePostcopy, and returns the
// feed that delivers the pages. Devices request pages while they load; AwaitLoaded waits until the
// guest can be resumed.
func (m *Machine) LoadAhead(ctx context.Context, h Host, state, screen []byte) (_ *postcopy.Feed, err error) {
	state, a, err := m.acceptState(ctx, state)
	if err != nil {
		return nil, err
	}
	state, flash, err := Board{m}.firmwareOf(ctx, h, state)
	if err != nil {
		return nil, fmt.Errorf("read the firmware: %w", err)
	}
	others, err := m.otherMemory(ctx, flash, screen, a.SynIC)
	if err != nil {
		return nil, err
	}
	theirs, ours, err := postcopy.Connect()
	if err != nil {
		return nil, err
	}
	defer theirs.Close()
	defer ours.Close()
	if err := qmp.TakeStream(ctx, m.monitor, theirs, ours, feedName); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	conn, err := net.FileConn(ours) // last, since QEMU makes the shared socket blocking
	if err != nil {
		return nil, fmt.Errorf("connect to QEMU: %w", err)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	feed, err := postcopy.Begin(conn, state, ramBlock, int64(m.Spec().RAM()), others)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%w: %w", ErrState, err), conn.Close())
	}
	return feed, nil
}

// AwaitLoaded waits until the guest can be resumed after LoadPostcopy. The caller must serve the
// feed meanwhile.
func (m *Machine) AwaitLoaded(ctx context.Context) error {
	if err := qmp.AwaitLoaded(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	return nil
}

// IsPostcopyComplete reports whether all of the guest's memory has arrived.
func (m *Machine) HasMemory(ctx context.Context) (bool, error) {
	return qmp.HasStream(ctx, m.monitor)
}

// ClosePostcopyStream makes QEMU close the descriptor on which it received the guest's memory.
func (m *Machine) EndFeed(ctx context.Context) error { return qmp.CloseFD(ctx, m.monitor, feedName) }

// auxiliaryRAMBlocks returns QEMU's RAM blocks other than the guest's RAM, with their content. QEMU
// discards these blocks when post-copy starts, and a reboot needs the firmware.
func (m *Machine) otherMemory(ctx context.Context, flash, screen []byte, synic map[string][]byte) (others []postcopy.Block, err error) {
	sizes, err := qmp.Blocks(ctx, m.monitor)
	if err != nil {
		return nil, err
	}
	if sizes[ramBlock] != int64(m.Spec().RAM()) {
		return nil, fmt.Errorf("%w: QEMU has the memory %v", ErrAhead, sizes)
	}
	for name, size := range sizes {
		block := postcopy.Block{Name: name, Size: size, Content: synic[name]}
		switch {
		case name == ramBlock:
			continue
		case name == Block:
			block.Content = flash
		case name == biosBlock:
			block.Content = flash[max(0, int64(len(flash))-size):]
		case name == videoBlock:
			block.Content = screen
		}
		others = append(others, block)
	}
	slices.SortFunc(others, func(a, b postcopy.Block) int { return strings.Compare(a.Name, b.Name) })
	return others, nil
}

// FindPostcopyFeed reattaches to a post-copy transfer after an agent restart; see postcopy.Find.
func FindFeed(ctx context.Context, pid int, l Layout, memory Size) (*postcopy.Feed, error) {
	return postcopy.Find(ctx, pid, l.RAM(), ramBlock, int64(memory))
}
