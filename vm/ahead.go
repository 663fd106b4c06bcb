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

// A guest can run ahead of its memory: QEMU has the state of its devices, and asks for
// each page that the guest wants and that has not come. Until all is there nobody may
// read or map the guest's memory file: what is read is there, and zero.

const (
	ramBlock  = "ram"      // QEMU's name for the guest's RAM
	biosBlock = "isa-bios" // the end of the flash
	feedName  = "vmctl-feed"
)

// ErrAhead: the guest cannot run ahead of its memory here.
var ErrAhead = errors.New("this host cannot run a guest before its memory is there")

// ExpectMemory has a machine that was started Incoming, with empty memory, take the
// memory behind the guest.
func (m *Machine) ExpectMemory(ctx context.Context) error {
	if err := qmp.ExpectPostcopy(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", ErrAhead, err)
	}
	_, err := m.otherMemory(ctx, nil, nil, nil)
	return err
}

// LoadAhead gives such a machine the state of its devices, and what its screen shows.
// While it loads, devices ask for pages already: AwaitLoaded says when it can be
// continued.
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
	conn, err := net.FileConn(ours) // after QEMU, which makes what it gets blocking for all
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

// AwaitLoaded waits until a guest that was loaded ahead can be continued. Its feed must
// be served meanwhile.
func (m *Machine) AwaitLoaded(ctx context.Context) error {
	if err := qmp.AwaitLoaded(ctx, m.monitor); err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	return nil
}

// HasMemory says whether all of the memory of a guest that ran ahead is here.
func (m *Machine) HasMemory(ctx context.Context) (bool, error) {
	return qmp.HasStream(ctx, m.monitor)
}

// EndFeed has QEMU forget the connection on which its memory came.
func (m *Machine) EndFeed(ctx context.Context) error { return qmp.CloseFD(ctx, m.monitor, feedName) }

// otherMemory is what QEMU has beside the guest's RAM. It is emptied before a guest runs
// ahead, and a reboot needs the firmware.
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

// FindFeed takes up the feed of a machine whose agent has ended; see postcopy.Find.
func FindFeed(ctx context.Context, pid int, l Layout, memory Size) (*postcopy.Feed, error) {
	return postcopy.Find(ctx, pid, l.RAM(), ramBlock, int64(memory))
}
