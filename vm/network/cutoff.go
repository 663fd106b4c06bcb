package network

import (
	"errors"
	"fmt"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	bpflink "github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// A cutoff is a BPF array whose only value is a time on CLOCK_BOOTTIME. Its filters read the clock for each packet, so they
// depend on no timer and no process. Not even a host that wakes from a hang sends a packet for a guest without a lease.

// The filter has to precede the rate limit. Its order among the filters of the first priority does not matter.
const cutoffHandle = divertHandle + 1

func cutoffFilter(link netlink.Link) *netlink.BpfFilter {
	return filterAt(link, netlink.HANDLE_MIN_INGRESS, rulesPriority, cutoffHandle)
}

// SetTapCutoff drops all frames that a guest sends after the cutoff. It replaces the tap's previous cutoff.
func SetTapCutoff(tap string, cutoff *ebpf.Map) error {
	link, err := netlink.LinkByName(tap)
	if err == nil {
		err = installFilter(netlink.FilterReplace, link, cutoffFilter(link), cutoffProgram(cutoff, tcPass, tcDrop))
	}
	if err != nil {
		return fmt.Errorf("tie tap %s to the guest's lease: %w", tap, err)
	}
	return nil
}

// RemoveTapCutoff undoes SetTapCutoff. A missing tap or cutoff is not an error.
func RemoveTapCutoff(tap string) error {
	link, err := netlink.LinkByName(tap)
	if err == nil {
		err = netlink.FilterDel(cutoffFilter(link))
	}
	if err != nil && !isFilterNotFound(err) && !errors.Is(err, os.ErrPermission) { // an agent without privileges has set none
		return fmt.Errorf("release tap %s from the guest's lease: %w", tap, err)
	}
	return nil
}

func isFilterNotFound(err error) bool {
	neverFiltered := errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EOPNOTSUPP)
	return isLinkNotFound(err) || errors.Is(err, unix.ENOENT) || neverFiltered
}

// SetCgroupCutoff is like SetTapCutoff for the IP sockets of a cgroup, through which QEMU's user networking sends. It also holds
// back what a socket has queued when its process ends.
func SetCgroupCutoff(dir string, cutoff *ebpf.Map) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("tie the sockets of %s to the guest's lease: %w", dir, err)
		}
	}()
	cgroup, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer cgroup.Close()
	const pass, drop = 1, 0
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.CGroupSKB, Instructions: cutoffProgram(cutoff, pass, drop)})
	if err != nil {
		return err
	}
	defer program.Close()
	return bpflink.RawAttachProgram(bpflink.RawAttachProgramOptions{Target: int(cgroup.Fd()), Program: program, Attach: ebpf.AttachCGroupInetEgress})
}

func cutoffProgram(cutoff *ebpf.Map, pass, drop int32) asm.Instructions {
	p := newProgram()
	p.add(asm.FnKtimeGetBootNs.Call(), asm.LoadMapValue(asm.R1, cutoff.FD(), 0), asm.LoadMem(asm.R1, asm.R1, 0, asm.DWord),
		asm.JGE.Reg(asm.R0, asm.R1, "drop"))
	p.add(constantProgram(pass)...)
	p.label("drop")
	return append(p.code, constantProgram(drop)...)
}
