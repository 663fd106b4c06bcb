package host

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"

	"vmctl/vm/qmp"
)

const (
	pageSize = 4096
	// synicSection is the byte sequence that precedes one vCPU's Hyper-V SynIC registers in a saved
	// device state: QEMU's subsection marker, name and version. The control, event page and message
	// page MSRs follow.
	synicSection = "\x05\x14cpu/msr_hyperv_synic\x00\x00\x00\x01"
	// maxSynICPages allows two pages per vCPU for the maximum number of vCPUs.
	maxSynICPages = 2 * 255
)

// synicBlock matches QEMU's names for the RAM blocks of a SynIC.
var synicBlock = regexp.MustCompile(`^synic-[0-9]+-(msg|event)-page$`)

// IsSynICRAMBlock reports whether a QEMU RAM block belongs to Hyper-V's synthetic interrupt
// controller (SynIC).
func IsSynICRAMBlock(name string) bool { return synicBlock.MatchString(name) }

// SynICPageReader reads the message and event pages of Hyper-V's synthetic interrupt controller.
// QEMU keeps them in separate RAM blocks, which are in neither the guest's RAM file nor the device
// state. Without them a resumed Windows guest would lose a pending timer message. The zero value is
// ready to use.
type SynICPageReader struct {
	process *os.File
	mapped  []int64          // guest physical addresses of the pages at the last ReadPages
	blocks  map[string]int64 // host virtual addresses in QEMU, by RAM block name
}

// ReadPages returns the contents of the SynIC pages that the guest has mapped, by the name of their
// RAM block. The guest must not have run since deviceState was saved.
func (s *SynICPageReader) ReadPages(ctx context.Context, monitor qmp.Executor, qemuPID int, deviceState []byte) (map[string][]byte, error) {
	if mapped := synicAddresses(deviceState); !slices.Equal(mapped, s.mapped) {
		if err := s.locate(ctx, monitor, qemuPID, mapped); err != nil {
			return nil, fmt.Errorf("find the guest's SynIC pages: %w", err)
		}
	}
	pages := make(map[string][]byte, len(s.blocks))
	for name, address := range s.blocks {
		pages[name] = make([]byte, pageSize)
		if _, err := s.process.ReadAt(pages[name], address); err != nil {
			return nil, fmt.Errorf("read the guest's %s: %w", name, err)
		}
	}
	return pages, nil
}

func (s *SynICPageReader) locate(ctx context.Context, monitor qmp.Executor, pid int, mapped []int64) (err error) {
	if s.process == nil { // open /proc/PID/mem first: if QEMU answers afterwards, the PID cannot have been reused
		if s.process, err = os.Open(fmt.Sprintf("/proc/%d/mem", pid)); err != nil {
			return err
		}
	}
	blocks := map[string]int64{}
	for _, address := range mapped {
		name, at, err := qmp.TranslateGuestPhysAddress(ctx, monitor, address)
		if err != nil && !errors.Is(err, qmp.ErrNotMapped) {
			return err
		}
		if IsSynICRAMBlock(name) { // skip other RAM blocks: the addresses come from a byte search of the device state, which can match by chance
			blocks[name] = at
		}
	}
	if s.mapped, s.blocks = mapped, blocks; len(blocks) < len(mapped) {
		s.mapped = []int64{-1} // forces a new lookup next time, because QEMU maps a page only shortly after the guest enables it
	}
	return nil
}

// synicAddresses returns the guest addresses of the SynIC pages that are enabled in a device state.
func synicAddresses(state []byte) (addresses []int64) {
	for len(addresses) < maxSynICPages {
		_, rest, found := bytes.Cut(state, []byte(synicSection))
		if !found || len(rest) < 24 {
			break
		}
		for _, msr := range []uint64{binary.BigEndian.Uint64(rest[8:]), binary.BigEndian.Uint64(rest[16:])} {
			if msr&1 != 0 {
				addresses = append(addresses, int64(msr&(1<<52-pageSize)))
			}
		}
		state = rest
	}
	return addresses
}

// Close closes the handle on QEMU's memory and discards the cached page locations. Also call it
// after vCPU hotplug or unplug.
func (s *SynICPageReader) Close() (err error) {
	if s.process != nil {
		err = s.process.Close()
	}
	*s = SynICPageReader{}
	return err
}
