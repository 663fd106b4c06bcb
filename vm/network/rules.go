package network

import (
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// InjectedFrameMark is the skb mark of frames that vmctl injects into a guest. They bypass the VLAN
// check.
const InjectedFrameMark = 0x766d63

// NICRules configure anti-spoofing and VLAN tagging for a NIC. They are attached to the tap itself,
// so they survive a firewall reload and need no bridge settings.
type NICRules struct {
	MAC              string   // the NIC's address
	SourceMACFilter  string   // specs.FilterMAC drops frames with any other source MAC
	AllowedSourceIPs []string // allowed source addresses and networks; if any, implies specs.FilterMAC
	VLAN             int      // access VLAN: the guest's frames get this tag, and it receives only frames with the tag; 0 means no VLAN
}

func (r NICRules) filtersSource() bool {
	return r.SourceMACFilter == specs.FilterMAC || len(r.AllowedSourceIPs) > 0
}

// PrepareTap makes ownerUID the owner of a tap, so that QEMU can open it, and applies the rules.
// It ends a diversion that an earlier run of the guest has left. The tap must not be open.
func (r NICRules) PrepareTap(tap string, ownerUID int) error {
	if !managedTapPattern.MatchString(tap) {
		link, err := netlink.LinkByName(tap)
		if err != nil || !hasOwner(link) {
			return err // a tap without an owner can be opened by anyone
		}
	}
	// Ignore EINVAL: in a container, ownerUID may not be a valid user. QEMU then runs without a
	// sandbox and does not need to own the tap.
	if err := withExistingTap(tap, func(fd int) error { return unix.IoctlSetInt(fd, unix.TUNSETOWNER, ownerUID) }); err != nil && !errors.Is(err, unix.EINVAL) {
		return fmt.Errorf("make QEMU the owner of tap %s: %w", tap, err)
	}
	if err := EndDiversion(tap); err != nil || !r.filtersSource() && r.VLAN == 0 {
		return err
	}
	return r.Apply(tap)
}

// Apply installs the rules on a tap, replacing any previous rules.
func (r NICRules) Apply(tap string) error {
	link, err := netlink.LinkByName(tap)
	mac, macErr := net.ParseMAC(r.MAC)
	sources, prefixErr := specs.ParseIPFilter(r.AllowedSourceIPs)
	if err = errors.Join(err, macErr, prefixErr); err == nil {
		err = errors.Join(attachProgram(link, netlink.HANDLE_MIN_INGRESS, r.fromGuest(mac, sources)), attachProgram(link, netlink.HANDLE_MIN_EGRESS, r.toGuest()))
	}
	if err == nil {
		err = r.AddBridgeVLAN(tap)
	}
	if err != nil {
		return fmt.Errorf("install the traffic filter on tap %s: %w; a NIC with filter=off, and without vlan and ip, needs no filter", tap, err)
	}
	return nil
}

// AddBridgeVLAN adds the NIC's VLAN to the tap's bridge port. The bridge drops this setting when
// the tap is detached.
func (r NICRules) AddBridgeVLAN(tap string) error {
	if r.VLAN == 0 {
		return nil
	}
	link, err := netlink.LinkByName(tap)
	if err == nil {
		err = netlink.BridgeVlanAdd(link, uint16(r.VLAN), false, false, false, true)
	}
	if errors.Is(err, unix.EOPNOTSUPP) {
		return nil // this kernel has no bridge VLAN filtering
	}
	return err
}

func ensureClsact(link netlink.Link) error {
	return netlink.QdiscReplace(&netlink.GenericQdisc{
		QdiscAttrs: netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT}, QdiscType: "clsact",
	})
}

// The priority and the handle of the tc filter that enforces a NIC's rules.
const rulesPriority, rulesHandle = 1, 1

// attachProgram attaches an eBPF program to the ingress or egress hook of a link.
func attachProgram(link netlink.Link, hook uint32, code asm.Instructions) error {
	return attachProgramAt(link, hook, rulesPriority, code)
}

func attachProgramAt(link netlink.Link, hook uint32, priority uint16, code asm.Instructions) error {
	return installFilter(netlink.FilterReplace, link, filterAt(link, hook, priority, rulesHandle), code)
}

func filterAt(link netlink.Link, hook uint32, priority uint16, handle uint32) *netlink.BpfFilter {
	return &netlink.BpfFilter{
		FilterAttrs: netlink.FilterAttrs{LinkIndex: link.Attrs().Index, Parent: hook, Handle: handle, Protocol: unix.ETH_P_ALL, Priority: priority},
		Fd:          -1, Name: "vmctl", DirectAction: true,
	}
}

// installFilter loads code as the program of a filter, and passes that filter to install.
func installFilter(install func(netlink.Filter) error, link netlink.Link, filter *netlink.BpfFilter, code asm.Instructions) error {
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, Instructions: code})
	if err != nil {
		return err
	}
	defer program.Close()
	if err := ensureClsact(link); err != nil {
		return err
	}
	filter.Fd = program.FD()
	return install(filter)
}

// CanLoadNICFilter reports whether this host can load the eBPF programs that enforce a NIC's
// anti-spoofing and VLAN rules.
func CanLoadNICFilter() bool { return CheckNICFilterSupport() == nil }

// CheckNICFilterSupport returns the reason why this host cannot load a filter's eBPF program, or
// nil if it can.
func CheckNICFilterSupport() error {
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, Instructions: constantProgram(tcPass)})
	if errors.Is(err, os.ErrPermission) { // the library's text gives advice to Go programmers
		return fmt.Errorf("load a BPF program: %w; a container or a seccomp filter may forbid it", os.ErrPermission)
	}
	if err != nil {
		return err
	}
	return program.Close()
}

// hasOwner reports whether a tap is restricted to one user. It returns true if the owner cannot be
// read.
func hasOwner(link netlink.Link) bool {
	owner, err := os.ReadFile("/sys/class/net/" + link.Attrs().Name + "/owner")
	return err != nil || strings.TrimSpace(string(owner)) != "-1"
}
