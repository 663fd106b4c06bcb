package network

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"

	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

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
