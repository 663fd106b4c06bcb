package network

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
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
// It ends a diversion or a cutoff that an earlier run of the guest has left. The tap must not be open.
func (r NICRules) PrepareTap(tap string, ownerUID int) error {
	if err := RemoveTapCutoff(tap); err != nil {
		return err
	}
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
		err = errors.Join(attachProgram(link, netlink.HANDLE_MIN_INGRESS, r.fromGuest(mac, sources)),
			attachProgram(link, netlink.HANDLE_MIN_EGRESS, r.toGuest()))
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
	err := netlink.QdiscAdd(&netlink.GenericQdisc{
		QdiscAttrs: netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT},
		QdiscType:  "clsact",
	})
	if errors.Is(err, unix.EEXIST) { // on an administrator's tap it may be an ingress qdisc, which takes the cutoff too
		return nil
	}
	return err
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

// tcPass and tcDrop are the tc actions TC_ACT_UNSPEC and TC_ACT_SHOT. A frame that passes continues
// to the next filter.
const tcPass, tcDrop = -1, 2

// These are the offsets of mark, vlan_present and vlan_tci in struct __sk_buff. The kernel keeps
// the outer VLAN tag there, not in the frame.
const atMark, atTagged, atTag = 8, 20, 24

// Offsets in an Ethernet frame.
const (
	atSource, atType          = 6, 12
	atSenderMAC, atSenderIP   = 22, 28 // in an ARP packet
	atProtocol, atIP4, atPort = 23, 26, 36
	atIP6                     = 22
)

// program builds an eBPF tc program. R6 holds the skb.
type program struct{ code asm.Instructions }

func newProgram() *program { return &program{asm.Instructions{asm.Mov.Reg(asm.R6, asm.R1)}} }

func constantProgram(action int32) asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R0, action), asm.Return()}
}

func (p *program) add(lines ...asm.Instruction) { p.code = append(p.code, lines...) }

func (p *program) label(name string) { p.add(asm.Mov.Imm(asm.R0, 0).WithSymbol(name)) }

// read emits code that loads four bytes of the frame into R0, and drops the frame if it is too
// short.
func (p *program) read(at int) {
	p.add(asm.Mov.Reg(asm.R1, asm.R6), asm.Mov.Imm(asm.R2, int32(at)), asm.Mov.Reg(asm.R3, asm.RFP), asm.Add.Imm(asm.R3, -4), asm.Mov.Imm(asm.R4, 4),
		asm.FnSkbLoadBytes.Call(), asm.JNE.Imm(asm.R0, 0, "drop"), asm.LoadMem(asm.R0, asm.RFP, -4, asm.Word), asm.HostTo(asm.BE, asm.R0, asm.Word))
}

// want emits eBPF code that checks whether the frame contains the given bytes at the given offset.
// Only as many leading bits as the bits argument says are compared. On a mismatch, the code jumps
// to the label passed as the last argument.
func (p *program) want(at int, bytes []byte, bits int, otherwise string) {
	bytes = append(bytes[:len(bytes):len(bytes)], 0, 0, 0)
	for i := 0; i == 0 || i*8 < bits; i += 4 {
		mask := ^(^uint32(0) >> min(32, bits-i*8))
		p.read(at + i)
		p.add(asm.And.Imm32(asm.R0, int32(mask)), asm.JNE.Imm32(asm.R0, int32(binary.BigEndian.Uint32(bytes[i:])&mask), otherwise))
	}
}

func (p *program) wantNumber(at int, n uint16, otherwise string) {
	p.want(at, binary.BigEndian.AppendUint16(nil, n), 16, otherwise)
}

// allow emits code that accepts the frame if the address at the given offset lies in one of the
// prefixes. bits selects the address family: 32 or 128.
func (p *program) allow(at, bits int, sources []netip.Prefix, more ...string) {
	for _, text := range more {
		sources = append(sources[:len(sources):len(sources)], netip.MustParsePrefix(text))
	}
	for _, s := range sources {
		if next := fmt.Sprint("line", len(p.code)); s.Addr().BitLen() == bits {
			p.want(at, s.Addr().AsSlice(), s.Bits(), next)
			p.add(asm.Ja.Label("good"))
			p.label(next)
		}
	}
}

func (p *program) end() asm.Instructions {
	p.label("pass")
	p.add(constantProgram(tcPass)...)
	p.label("drop")
	return append(p.code, constantProgram(tcDrop)...)
}

func (r NICRules) fromGuest(mac net.HardwareAddr, sources []netip.Prefix) asm.Instructions {
	if !r.filtersSource() && r.VLAN == 0 {
		return constantProgram(tcPass)
	}
	p := newProgram()
	if r.VLAN != 0 { // drop frames that the guest tagged itself, because a double tag allows VLAN hopping
		p.add(asm.LoadMem(asm.R0, asm.R6, atTagged, asm.Word), asm.JNE.Imm(asm.R0, 0, "drop"))
	}
	if r.filtersSource() {
		p.want(atSource, mac, 48, "drop")
		p.wantNumber(atType, unix.ETH_P_ARP, "ip")
		p.want(atSenderMAC, mac, 48, "drop")
		if len(sources) > 0 {
			p.allow(atSenderIP, 32, sources, "0.0.0.0/32")
			p.add(asm.Ja.Label("drop"))
		}
		p.label("ip")
	}
	if len(sources) > 0 {
		p.wantNumber(atType, unix.ETH_P_IP, "ip6")
		p.allow(atIP4, 32, sources)
		p.want(atProtocol, []byte{unix.IPPROTO_UDP}, 8, "drop") // also allow DHCP requests from a guest that has no address yet
		p.wantNumber(atPort, 67, "drop")
		p.allow(atIP4, 32, nil, "0.0.0.0/32")
		p.label("ip6")
		p.wantNumber(atType, unix.ETH_P_IPV6, "other")
		p.allow(atIP6, 128, sources, "fe80::/10", "::/128")
		p.label("other")
		p.wantNumber(atType, unix.ETH_P_RARP, "drop") // QEMU announces a migrated guest with RARP
	}
	p.label("good")
	if r.VLAN != 0 {
		p.add(asm.Mov.Reg(asm.R1, asm.R6), asm.Mov.Imm(asm.R2, unix.ETH_P_8021Q), asm.HostTo(asm.BE, asm.R2, asm.Half), asm.Mov.Imm(asm.R3, int32(r.VLAN)),
			asm.FnSkbVlanPush.Call(), asm.JNE.Imm(asm.R0, 0, "drop"))
	}
	return p.end()
}

func (r NICRules) toGuest() asm.Instructions {
	if r.VLAN == 0 {
		return constantProgram(tcPass)
	}
	p := newProgram()
	p.add(asm.LoadMem(asm.R0, asm.R6, atMark, asm.Word), asm.JEq.Imm(asm.R0, InjectedFrameMark, "pass"),
		asm.LoadMem(asm.R0, asm.R6, atTagged, asm.Word), asm.JEq.Imm(asm.R0, 0, "drop"),
		asm.LoadMem(asm.R0, asm.R6, atTag, asm.Word), asm.And.Imm(asm.R0, 0xfff), asm.JNE.Imm(asm.R0, int32(r.VLAN), "drop"),
		asm.Mov.Reg(asm.R1, asm.R6), asm.FnSkbVlanPop.Call(), asm.JNE.Imm(asm.R0, 0, "drop"))
	return p.end()
}

// redirectProgram returns a program that redirects every frame to the egress of another link.
func redirectProgram(link int) asm.Instructions {
	return asm.Instructions{asm.Mov.Imm(asm.R1, int32(link)), asm.Mov.Imm(asm.R2, 0), asm.FnRedirect.Call(), asm.Return()}
}

// ifbName returns the name of the IFB device that limits the rate of a tap's ingress traffic. That
// traffic is redirected through an IFB device because a qdisc can queue only egress traffic.
func ifbName(tap string) string { return "vmq" + strings.TrimPrefix(tap, tapPrefix) }

// SetTapRateLimit limits a tap to bytesPerSecond in each direction. Zero removes the limit.
func SetTapRateLimit(tap string, bytesPerSecond int64) error {
	if err := setRate(tap, bytesPerSecond); err != nil {
		return fmt.Errorf("limit the rate of tap %s: %w", tap, err)
	}
	return nil
}

func setRate(tap string, rate int64) error {
	link, err := netlink.LinkByName(tap)
	if err != nil {
		return err
	}
	queue, err := netlink.LinkByName(ifbName(tap))
	switch {
	case isLinkNotFound(err) && rate == 0:
		return nil
	case isLinkNotFound(err):
		queue = &netlink.Ifb{LinkAttrs: netlink.LinkAttrs{Name: ifbName(tap), MTU: link.Attrs().MTU, TxQLen: 32}}
		err = netlink.LinkAdd(queue)
	}
	if err != nil {
		return err
	}
	if rate == 0 {
		if err = netlink.QdiscDel(tokenBucket(link, 1)); errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) {
			err = nil
		}
		return errors.Join(err, attachProgramAt(link, netlink.HANDLE_MIN_INGRESS, 2, constantProgram(tcPass)), netlink.LinkDel(queue))
	}
	if err := errors.Join(netlink.QdiscReplace(tokenBucket(link, rate)), netlink.QdiscReplace(tokenBucket(queue, rate)), netlink.LinkSetUp(queue)); err != nil {
		return err
	}
	return attachProgramAt(link, netlink.HANDLE_MIN_INGRESS, 2, redirectProgram(queue.Attrs().Index))
}

// tokenBucket returns a TBF qdisc that allows bursts of 20 ms and queues 100 ms of traffic at the
// given rate.
func tokenBucket(link netlink.Link, rate int64) *netlink.Tbf {
	burst := max(rate/50, 16<<10)
	return &netlink.Tbf{
		QdiscAttrs: netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(1, 0), Parent: netlink.HANDLE_ROOT},
		Rate:       uint64(rate), Buffer: netlink.Xmittime(uint64(rate), uint32(burst)), Limit: uint32(max(rate/10, 128<<10)),
	}
}
