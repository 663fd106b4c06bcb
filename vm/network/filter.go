package network

import (
	"net"
	"net/netip"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

// direction is the way of a frame, as the guest sees it.
type direction int32

const (
	inbound direction = iota
	outbound
)

func (d direction) opposite() direction { return 1 - d }

// filterSource is the input for the two programs that enforce a NIC's rules.
type filterSource struct {
	NICRules
	mac                 net.HardwareAddr
	sources             []netip.Prefix
	table, drops, flows *ebpf.Map
	connections         *connectionTables
}

// filter builds the program for one direction. Its stages run in the order of compile.
type filter struct {
	*program
	filterSource
	direction direction
	malformed string // the label for a frame that cannot be judged
}

// A filter keeps these in registers that calls preserve.
const (
	cursor    = asm.R7 // an offset in the frame
	outerVLAN = asm.R8
	retags    = asm.R9 // 1 if an outbound frame needs a tag, or an inbound one must lose its tag
)

// Labels that the stages share.
const (
	accept  = "accept"
	discard = "discard" // drops a frame without counting it
)

// Offsets in an untagged Ethernet frame.
const (
	atSource, atType          = 6, 12
	atSenderMAC, atSenderIP   = 22, 28 // in an ARP packet
	atProtocol, atIP4, atPort = 23, 26, 36
	atIP6                     = 22
)

// tagTypes are the EtherTypes of VLAN tags: 802.1Q, 802.1ad, and the predecessor of 802.1ad.
var tagTypes = []int32{unix.ETH_P_8021Q, unix.ETH_P_8021AD, unix.ETH_P_QINQ1}

func (s filterSource) compile(d direction) asm.Instructions {
	if !s.needsFilter() {
		return constantProgram(tcPass)
	}

	f := &filter{program: newProgram(), filterSource: s, direction: d, malformed: DropMalformed.label()}
	guards := d == outbound && (s.guardsLink() || len(s.sources) > 0)
	judges := guards || s.policy(d).IsFiltered
	if d == inbound && !judges {
		f.malformed = accept
	}

	f.add(asm.Mov.Imm(cursor, 0), asm.Mov.Imm(retags, 0))
	f.clearStack(header, -header)
	if d == inbound {
		f.add(asm.LoadMem(asm.R0, asm.R6, atMark, asm.Word), asm.JEq.Imm(asm.R0, InjectedFrameMark, accept))
	} else if s.filtersSource() {
		f.fetch(atSource, len(s.mac)+2)
		f.wantBits(header, s.mac, 48, DropMAC.label())
	}

	if d == outbound && s.guardsLink() {
		f.refuseLinkControl()
	}

	f.checkTags()
	if d == outbound && s.filtersSource() {
		f.checkSource()
	}
	if !judges {
		f.malformed = accept // the packet is read only to learn of its flow
	}
	f.checkPayload(guards)

	f.label(accept)
	f.retag()
	f.add(constantProgram(tcPass)...)
	f.label(discard)
	f.add(constantProgram(tcDrop)...)
	f.addDrops(s.drops, tcDrop)
	return f.code
}

// fetch copies bytes of the frame, at an offset from the cursor, to header.
func (f *filter) fetch(offset, size int) { f.fetchOr(offset, size, f.malformed) }

func (f *filter) fetchOr(offset, size int, tooShort string) {
	f.add(asm.Mov.Reg(asm.R1, asm.R6), asm.Mov.Reg(asm.R2, cursor), asm.Add.Imm(asm.R2, int32(offset)))
	f.pointAt(asm.R3, header)
	f.add(asm.Mov.Imm(asm.R4, int32(size)), asm.FnSkbLoadBytes.Call(), asm.JNE.Imm(asm.R0, 0, tooShort))
}

func (f *filter) fetchEtherType(tooShort string) {
	f.fetchOr(atType, 2, tooShort)
	f.loadNumber(asm.R0, headerHalf(0))
	f.store(etherType, asm.R0)
}

// refuseLinkControl drops frames for the switch itself. A BPDU would make one with BPDU guard turn off the host's port.
func (f *filter) refuseLinkControl() {
	const notIEEE, other = "not IEEE link control", "not link control"
	f.fetch(0, 8)
	f.wantBits(header, []byte{0x01, 0x80, 0xc2}, 44, notIEEE)
	f.jump(DropLinkControl.label())

	f.label(notIEEE)
	f.wantBits(header, []byte{0x01, 0x00, 0x0c, 0xcc, 0xcc, 0xcd}, 48, other) // Cisco's spanning tree for each VLAN
	f.jump(DropLinkControl.label())
	f.label(other)
}

// checkTags enforces the NIC's VLANs. It sets etherType and retags, and advances the cursor by the tags in the frame.
func (f *filter) checkTags() {
	const inFrame, tagged, nested, done = "tag in the frame", "tagged", "nested tag", "tags checked"
	const notDot1Q = 0x1000 // is no VLAN's number
	forbidden, tooShort := DropVLAN.label(), DropMalformed.label()
	if f.direction == inbound {
		forbidden, tooShort = discard, discard // a bridge floods the broadcasts of all VLANs, which is no one's mistake
	}

	f.fetchEtherType(tooShort)
	f.add(asm.LoadMem(asm.R0, asm.R6, atTagged, asm.Word), asm.JEq.Imm(asm.R0, 0, "no tag in the skb"))
	f.add(asm.LoadMem(outerVLAN, asm.R6, atTag, asm.Word), asm.And.Imm(outerVLAN, 0xfff))
	f.add(asm.LoadMem(asm.R0, asm.R6, atTagType, asm.Word), asm.JEq.Imm(asm.R0, int32(htons(unix.ETH_P_8021Q)), tagged))
	f.add(asm.Mov.Imm(outerVLAN, notDot1Q))
	f.jump(tagged)

	f.label("no tag in the skb")
	f.jumpIf(etherType, inFrame, tagTypes...)
	if f.VLAN != 0 {
		if f.direction == inbound {
			f.jump(forbidden)
		}
		f.add(asm.Mov.Imm(retags, 1))
	}
	f.jump(done)

	f.label(inFrame)
	f.add(asm.Mov.Imm(outerVLAN, notDot1Q))
	f.jumpUnless(etherType, "skip the tag", unix.ETH_P_8021Q)
	f.fetchOr(atType+2, 2, tooShort)
	f.loadNumber(outerVLAN, headerHalf(0))
	f.add(asm.And.Imm(outerVLAN, 0xfff))
	f.label("skip the tag")
	f.add(asm.Add.Imm(cursor, tagBytes))
	f.fetchEtherType(tooShort)

	f.label(tagged)
	if !f.TrunkAll {
		f.jumpIf(etherType, forbidden, tagTypes...) // a switch that removes the outer tag would let the frame hop into another VLAN
	}
	if f.direction == inbound && (f.VLAN != 0 || !f.TrunkAll) { // VLAN 0 only gives an untagged frame a priority
		f.add(asm.JNE.Imm(outerVLAN, int32(f.VLAN), "not native"), asm.Mov.Imm(retags, 1))
		f.jump("tag allowed")
		f.label("not native")
	}
	if !f.TrunkAll {
		for _, vlans := range f.Trunk {
			next := f.newLabel()
			f.add(asm.JLT.Imm(outerVLAN, int32(vlans.First), next), asm.JLE.Imm(outerVLAN, int32(vlans.Last), "tag allowed"))
			f.label(next)
		}
		f.jump(forbidden)
	}

	f.label("tag allowed")
	f.jumpIf(etherType, nested, tagTypes...)
	f.jump(done)
	f.label(nested)
	f.add(asm.Add.Imm(cursor, tagBytes))
	f.fetchEtherType(tooShort)
	f.label(done)
}

// retag moves a frame into or out of the NIC's native VLAN.
func (f *filter) retag() {
	const done = "retagged"
	f.add(asm.JEq.Imm(retags, 0, done), asm.Mov.Reg(asm.R1, asm.R6))
	if f.direction == inbound {
		f.add(asm.FnSkbVlanPop.Call())
	} else {
		f.add(asm.Mov.Imm(asm.R2, int32(htons(unix.ETH_P_8021Q))), asm.Mov.Imm(asm.R3, int32(f.VLAN)), asm.FnSkbVlanPush.Call())
	}
	f.add(asm.JNE.Imm(asm.R0, 0, discard))
	f.label(done)
}

// checkSource enforces the guest's own addresses beyond the Ethernet header.
func (f *filter) checkSource() {
	const notARP, notIPv4, notIPv6, good = "source: not ARP", "source: not IPv4", "source: not IPv6", "source checked"
	noAddress, wrong := mustPrefixes("0.0.0.0/32"), DropIP.label()

	f.jumpUnless(etherType, notARP, unix.ETH_P_ARP)
	f.fetch(atSenderMAC, len(f.mac)+2)
	f.wantBits(header, f.mac, 48, DropMAC.label())
	if len(f.sources) == 0 {
		f.label(notARP)
		return
	}
	f.fetch(atSenderIP, 4)
	f.jumpIfWithin(header, 32, slices.Concat(f.sources, noAddress), good)
	f.jump(wrong)

	f.label(notARP)
	f.jumpUnless(etherType, notIPv4, unix.ETH_P_IP)
	f.fetch(atIP4, 4)
	f.jumpIfWithin(header, 32, f.sources, good)
	f.wantBits(header, nil, 32, wrong) // a guest that has no address yet may ask for one
	f.fetchOr(atProtocol, 1, wrong)
	f.jumpUnless(headerByte(0), wrong, unix.IPPROTO_UDP)
	f.fetchOr(atPort, 2, wrong)
	f.jumpIf(headerHalf(0), good, int32(htons(dhcp4.server)))
	f.jump(wrong)

	f.label(notIPv4)
	f.jumpUnless(etherType, notIPv6, unix.ETH_P_IPV6)
	f.fetch(atIP6, 16)
	f.jumpIfWithin(header, 128, slices.Concat(f.sources, mustPrefixes("fe80::/10", "::/128")), good)

	f.label(notIPv6)
	f.jumpUnless(etherType, wrong, unix.ETH_P_RARP) // QEMU announces a migrated guest with RARP
	f.label(good)
}

// checkPayload judges what follows the Ethernet header and the tags.
func (f *filter) checkPayload(guards bool) {
	const isIP, notARP = "IP", "not ARP"
	f.jumpIf(etherType, isIP, unix.ETH_P_IP, unix.ETH_P_IPV6)
	f.jumpIf(etherType, f.malformed, tagTypes...)
	f.jumpIf(etherType, accept, unix.ETH_P_RARP)

	f.jumpUnless(etherType, notARP, unix.ETH_P_ARP)
	if guards {
		f.fetch(atSenderIP, 4)
		f.jumpIfReserved(header, 4, DropClaim.label())
	}
	f.jump(accept)

	f.label(notARP)
	if guards {
		f.refuseSNAP()
	}
	f.jump(f.denied())

	f.label(isIP)
	f.add(asm.Add.Imm(cursor, headerEthernet))
	f.parsePacket()
	if guards {
		f.guardLink()
	}
	if f.hasFirewall() {
		f.checkFirewall()
	} else {
		f.watchConnections()
	}
}

// refuseSNAP drops ARP and IP in the framing of RFC 1042, which some systems accept, and which would hide them from the guards.
func (f *filter) refuseSNAP() {
	const other = "not SNAP"
	f.load(asm.R0, etherType)
	f.add(asm.JGE.Imm(asm.R0, unix.ETH_P_802_3_MIN, other))
	f.fetchOr(headerEthernet, 8, other)
	f.wantBits(header, []byte{0xaa, 0xaa, 3, 0, 0}, 40, other)
	f.jumpIf(headerHalf(6), f.malformed, int32(htons(unix.ETH_P_IP)), int32(htons(unix.ETH_P_IPV6)), int32(htons(unix.ETH_P_ARP)))
	f.label(other)
}

// guardLink keeps a guest from handing out addresses and routes, and from claiming the IPv6 addresses of others.
func (f *filter) guardLink() {
	const isUDP, isICMP4, done = "guard: UDP", "guard: ICMP", "guarded"
	offer, claim := DropDHCPServer.label(), DropClaim.label()

	f.jumpIf(fragment, done, laterFragment)
	f.jumpIf(flowProtocol, isUDP, unix.IPPROTO_UDP)
	f.jumpUnless(flowProtocol, done, unix.IPPROTO_ICMP)
	f.jumpIf(flowFamily, isICMP4, 4)
	if !f.ServesDHCP {
		f.jumpIf(icmpType, offer, icmp6RouterAdvertisement, icmp6Redirect)
	}
	f.load(asm.R0, icmpType)
	f.add(asm.JLT.Imm(asm.R0, icmp6RouterSolicitation, done), asm.JGT.Imm(asm.R0, icmp6Redirect, done))
	f.jumpIfReserved(guestAddress, 6, claim) // a neighbour also learns from the source of a solicitation
	f.jumpUnless(icmpType, done, icmp6NeighbourAdvertisement)
	f.jumpUnless(fragment, f.malformed, notFragmented) // RFC 6980
	f.fetch(icmpHeaderSize, 16)
	f.jumpIfReserved(header, 6, claim)
	if len(f.sources) > 0 {
		f.jumpIfWithin(header, 128, slices.Concat(f.sources, linkLocal), done)
		f.jump(DropIP.label())
	}
	f.jump(done)

	f.label(isICMP4)
	if !f.ServesDHCP {
		f.jumpIf(icmpType, offer, icmp4RouterAdvertisement, icmp4Redirect)
	}
	f.jump(done)

	f.label(isUDP)
	if !f.ServesDHCP {
		f.forEachFamily(func(family ipVersion) {
			f.jumpIf(guestPort, offer, int32(family.dhcp.server))
			f.jumpIf(peerPort, offer, int32(family.dhcp.client))
		})
	}
	f.label(done)
}
