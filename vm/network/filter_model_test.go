package network

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

type testTag struct{ kind, vlan uint16 }

// testPacket describes a frame. The model judges the description, and the kernel its bytes.
type testPacket struct {
	direction   direction
	tags        []testTag
	other       uint16 // the EtherType of a frame that is not IP
	guest, peer netip.Addr
	toMAC       []byte // nil for an ordinary address
	hops        uint8

	extensions []uint8 // IPv6 headers before the fragment header
	options    int     // words of IPv4 options
	isFragment bool
	offset, id uint16

	protocol            specs.Protocol // ICMP is that of the family
	guestPort, peerPort uint16         // both hold the identifier of an echo
	flags, icmpType     uint8          // flags are also in the place of a DHCP transaction's ID
	target              netip.Addr     // of a neighbour advertisement
	quoted              *testPacket    // by an ICMP error
	isCut               bool           // the packet ends within its transport header; a first fragment is padded
}

func be16(n uint16) []byte { return binary.BigEndian.AppendUint16(nil, n) }

func testChecksum(data []byte) []byte {
	var sum uint32
	for word := range slices.Chunk(data, 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	return be16(^uint16(sum))
}

func (p testPacket) ends() (source, destination netip.Addr, sourcePort, destinationPort uint16) {
	if p.direction == outbound {
		return p.guest, p.peer, p.guestPort, p.peerPort
	}
	return p.peer, p.guest, p.peerPort, p.guestPort
}

func (p testPacket) frame() []byte {
	frame := []byte{2, 0, 0, 0, 0, 1, 0x52, 0x54, 0, 0x12, 0x34, 0x56}
	copy(frame, p.toMAC)
	for _, tag := range p.tags {
		frame = slices.Concat(frame, be16(tag.kind), be16(tag.vlan))
	}

	source, destination, _, _ := p.ends()
	switch {
	case p.other == unix.ETH_P_ARP:
		return slices.Concat(frame, be16(p.other), []byte{0, 1, 8, 0, 6, 4, 0, 2}, frame[6:12], source.AsSlice(), frame[:6], destination.AsSlice())
	case p.other != 0:
		return slices.Concat(frame, be16(p.other), make([]byte, 46))
	case p.guest.Is4():
		return slices.Concat(frame, be16(unix.ETH_P_IP), p.ip())
	}
	return slices.Concat(frame, be16(unix.ETH_P_IPV6), p.ip())
}

func (p testPacket) ip() []byte {
	source, destination, _, _ := p.ends()
	payload, protocol := p.transport(), uint8(p.protocol)
	length := len(payload)
	if p.isCut {
		length = 4
	}
	if p.isCut && !p.isFragment {
		payload = payload[:length]
	}

	if p.guest.Is4() {
		size, fragmentWord := 20+4*p.options, uint16(0x4000)
		if p.isFragment {
			fragmentWord = 0x2000 | p.offset
		}
		addresses := slices.Concat(source.AsSlice(), destination.AsSlice())
		header := slices.Concat([]byte{0x40 | byte(size/4), 0}, be16(uint16(size+length)), be16(p.id), be16(fragmentWord), []byte{p.hops, protocol, 0, 0},
			addresses, make([]byte, 4*p.options))
		copy(header[10:], testChecksum(header))
		if p.protocol == specs.UDP && !p.isCut {
			copy(payload[6:], testChecksum(slices.Concat(addresses, []byte{0, protocol}, be16(uint16(length)), payload)))
		}
		return slices.Concat(header, payload)
	}

	if p.protocol == specs.ICMP {
		protocol = unix.IPPROTO_ICMPV6
	}
	var headers []byte
	if p.isFragment {
		headers, protocol = slices.Concat([]byte{protocol, 0}, be16(p.offset<<3|1), be16(0), be16(p.id)), unix.IPPROTO_FRAGMENT
	}
	for i, kind := range slices.Backward(p.extensions) {
		headers, protocol = slices.Concat([]byte{protocol, byte(i)}, make([]byte, 6+8*i), headers), kind
	}
	return slices.Concat([]byte{0x60, 0, 0, 0}, be16(uint16(len(headers)+length)), []byte{protocol, p.hops},
		source.AsSlice(), destination.AsSlice(), headers, payload)
}

func (p testPacket) transport() []byte {
	_, _, from, to := p.ends()
	if p.protocol != specs.ICMP {
		return slices.Concat(be16(from), be16(to), make([]byte, 8), []byte{0x50, p.flags}, make([]byte, 6))
	}

	message := slices.Concat([]byte{p.icmpType, 0, 0, 0}, be16(p.guestPort), be16(0), p.target.AsSlice())
	if p.quoted != nil {
		message = append(message, p.quoted.ip()...)
	}
	return message
}

// isICMP reports whether the packet is an ICMP message with one of the types of its family.
func (p testPacket) isICMP(types4, types6 []uint8) bool {
	if p.guest.Is4() {
		return p.protocol == specs.ICMP && slices.Contains(types4, p.icmpType)
	}
	return p.protocol == specs.ICMP && slices.Contains(types6, p.icmpType)
}

func (p testPacket) isError() bool { return p.isICMP([]uint8{3, 11, 12}, []uint8{1, 2, 3, 4}) }

func (p testPacket) dhcpPorts() (client, server uint16) {
	if p.guest.Is4() {
		return 68, 67
	}
	return 546, 547
}

func (p testPacket) isLater() bool { return p.isFragment && p.offset > 0 }

func (p testPacket) isMalformed() bool {
	headers := len(p.extensions)
	if p.isFragment {
		headers++
	}
	switch {
	case p.guest.Is6() && headers > 5:
		return true
	case p.isLater():
		return p.guest.Is4() && p.protocol == specs.TCP && p.offset == 1
	}
	return p.isCut && slices.Contains([]specs.Protocol{specs.TCP, specs.UDP, specs.ICMP}, p.protocol)
}

// The model's verdicts, besides the causes of drops.
const passes, isDiscarded DropCause = "passes", "is discarded"

type modelFlow struct {
	guest, peer         netip.Addr
	protocol            specs.Protocol
	guestPort, peerPort uint16
	requests            direction // of an echo
}

type modelFragment struct {
	guest, peer netip.Addr
	direction   direction
	id          uint16
}

// filterModel is the plain statement of what a NIC's rules mean.
type filterModel struct {
	NICRules
	flows        map[modelFlow]direction
	fragments    map[modelFragment]bool
	openers      map[modelFlow]direction
	strays       map[modelFlow]direction // of connections without an opener
	transactions map[modelTransaction]bool
	neighbours   map[netip.Addr]bool
	broadcasts   bool // the last packet was readdressed to the whole link
}

type modelTransaction struct {
	requests direction
	id       uint8
}

var (
	allOnes                = netip.MustParseAddr("255.255.255.255")
	stpMAC, lastControlMAC = []byte{1, 0x80, 0xc2, 0, 0, 0}, []byte{1, 0x80, 0xc2, 0, 0, 0xf}
	pvstMAC                = []byte{1, 0, 0xc, 0xcc, 0xcc, 0xcd}
)

func (p testPacket) connection() modelFlow {
	return modelFlow{guest: p.guest, peer: p.peer, guestPort: p.guestPort, peerPort: p.peerPort}
}

// mayUse reports whether ip= allows an address.
func (m *filterModel) mayUse(address netip.Addr) bool {
	return len(m.AllowedSourceIPs) == 0 || slices.Contains(m.AllowedSourceIPs, address.String()) || (address.Is6() && address.IsLinkLocalUnicast())
}

func (m *filterModel) hasOwnSource(p testPacket) bool {
	switch {
	case p.direction == inbound || len(m.AllowedSourceIPs) == 0:
		return true
	case len(p.tags) > 2 || p.other == unix.ETH_P_LLDP:
		return false
	}
	return p.other == unix.ETH_P_RARP || m.mayUse(p.guest)
}

// judge also returns the tags with which the frame arrives.
func (m *filterModel) judge(p testPacket) (DropCause, []testTag) {
	m.broadcasts = false
	isControl := slices.Equal(p.toMAC, stpMAC) || slices.Equal(p.toMAC, lastControlMAC) || slices.Equal(p.toMAC, pvstMAC)
	tags, ok := m.retagged(p)
	switch {
	case isControl && p.direction == outbound && (!m.ServesDHCP || m.GuardsClaims):
		return DropLinkControl, nil
	case !ok && p.direction == inbound:
		return isDiscarded, nil
	case !ok:
		return DropVLAN, nil
	case !m.hasOwnSource(p):
		return DropIP, nil
	}

	verdict := m.judgePayload(p)
	isSegment := len(p.tags) <= 2 && p.other == 0 && p.protocol == specs.TCP && !p.isLater() && !p.isMalformed()
	if verdict == passes && isSegment && p.flags&(flagSYN|flagACK) == flagSYN {
		m.openers[p.connection()] = p.direction
		delete(m.strays, p.connection())
	}
	return verdict, tags
}

func (m *filterModel) retagged(p testPacket) (_ []testTag, ok bool) {
	native := testTag{unix.ETH_P_8021Q, uint16(m.VLAN)}
	switch {
	case len(p.tags) == 0 && m.VLAN != 0:
		return []testTag{native}, p.direction == outbound
	case len(p.tags) == 0:
		return nil, true
	case len(p.tags) > 1 && !m.TrunkAll:
		return nil, false
	case p.direction == inbound && p.tags[0] == native && (m.VLAN != 0 || !m.TrunkAll):
		return p.tags[1:], true
	}
	return p.tags, m.TrunkAll || (p.tags[0].kind == unix.ETH_P_8021Q && m.Trunk.Contains(int(p.tags[0].vlan)))
}

func (m *filterModel) judgePayload(p testPacket) DropCause {
	isGuarded := p.direction == outbound && (!m.ServesDHCP || m.GuardsClaims || len(m.AllowedSourceIPs) > 0)
	isFiltered := m.policy(p.direction).IsFiltered
	if len(p.tags) > 2 || (p.other == 0 && p.isMalformed()) {
		if isGuarded || isFiltered {
			return DropMalformed
		}
		return passes
	}

	if isGuarded {
		if cause := m.guard(p); cause != passes {
			return cause
		}
	}
	if !m.hasFirewall() {
		return passes
	}

	fragment := modelFragment{p.guest, p.peer, p.direction, p.id}
	switch {
	case p.other == unix.ETH_P_ARP || p.other == unix.ETH_P_RARP:
	case p.other == 0 && p.isLater() && m.fragments[fragment]:
	case p.other == 0 && !p.isLater() && m.permits(p):
		if p.isFragment && isFiltered {
			m.fragments[fragment] = true
		}
	case isFiltered && p.direction == inbound:
		return DropInbound
	case isFiltered:
		return DropOutbound
	}
	return passes
}

func (m *filterModel) guard(p testPacket) DropCause {
	isReserved := func(address netip.Addr) bool { return m.GuardsClaims && slices.Contains(m.Reserved, address) }
	client, server := p.dhcpPorts()
	isDHCP := p.protocol == specs.UDP && (p.guestPort == server || p.peerPort == client)
	isAdvertisement := p.isICMP(nil, []uint8{136})
	switch {
	case p.other == unix.ETH_P_ARP && isReserved(p.guest):
		return DropClaim
	case p.other != 0 || p.isLater():
	case !m.ServesDHCP && (isDHCP || p.isICMP([]uint8{5, 9}, []uint8{134, 137})):
		return DropDHCPServer
	case p.isICMP(nil, []uint8{133, 134, 135, 136, 137}) && isReserved(p.guest):
		return DropClaim
	case isAdvertisement && p.isFragment:
		return DropMalformed
	case isAdvertisement && isReserved(p.target):
		return DropClaim
	case isAdvertisement && !m.mayUse(p.target):
		return DropIP
	}
	return passes
}

// hasRule reports whether the packet's flow may begin in a direction.
func (m *filterModel) hasRule(p testPacket, d direction) bool {
	port := p.peerPort
	if d == inbound {
		port = p.guestPort
	}
	return !m.policy(d).IsFiltered || slices.ContainsFunc(m.policy(d).Rules, func(rule specs.Rule) bool {
		hasPeer := slices.ContainsFunc(rule.Networks, func(network netip.Prefix) bool { return network.Contains(p.peer) })
		return (rule.Protocol == specs.AnyProtocol || rule.Protocol == p.protocol) &&
			(len(rule.Ports) == 0 || rule.Ports.Contains(int(port))) && (len(rule.Networks) == 0 || hasPeer)
	})
}

// isForLink reports whether a packet passes without a rule.
func (m *filterModel) isForLink(p testPacket) bool {
	source, destination, from, to := p.ends()
	staysOnLink := destination.IsLinkLocalUnicast() || destination.IsLinkLocalMulticast()
	client, server := p.dhcpPorts()
	isRequest, requests := from == client && to == server, p.direction
	if !isRequest {
		requests = requests.opposite()
	}

	switch {
	case p.guest.Is4() && p.protocol == unix.IPPROTO_IGMP, p.isICMP(nil, []uint8{130, 131, 132, 143}):
		return p.hops == 1 && destination.IsMulticast()
	case p.isICMP(nil, []uint8{133, 134, 135, 136}) && p.hops == 255:
		if p.direction == inbound {
			m.neighbours[p.peer] = true
		}
		return staysOnLink || m.neighbours[p.peer]
	case p.protocol != specs.UDP || (requests == inbound && !m.ServesDHCP):
		return false
	case p.guest.Is6():
		return (isRequest || to == client) && (staysOnLink || (p.direction == inbound && source.IsLinkLocalUnicast()))
	case !isRequest:
		return from == server && to == client && (destination == allOnes || m.transactions[modelTransaction{requests, p.flags}])
	}

	m.transactions[modelTransaction{requests, p.flags}] = true
	if requests == inbound || destination == allOnes {
		return true
	}
	m.broadcasts = !m.hasRule(p, outbound)
	return m.broadcasts
}

func (m *filterModel) permitsSegment(p testPacket) bool {
	own, connection := m.hasRule(p, p.direction), p.connection()
	continues := p.flags&flagACK != 0 || p.flags&(flagRST|flagSYN) == flagRST
	opener, isKnown := m.openers[connection]
	sender, isStray := m.strays[connection]
	switch {
	case !continues:
		return own
	case isKnown:
		return m.hasRule(p, opener)
	case isStray && p.flags&flagRST != 0:
		return m.hasRule(p, sender)
	case !m.policy(p.direction).IsFiltered:
		m.strays[connection] = p.direction
	case own:
		m.openers[connection] = p.direction
		delete(m.strays, connection)
	}
	return own
}

// knows reports whether a quoted packet belongs to a flow that has been seen, and is still allowed.
func (m *filterModel) knows(p testPacket) bool {
	flow := modelFlow{guest: p.guest, peer: p.peer, protocol: p.protocol}
	tables := []map[modelFlow]direction{m.flows}
	switch p.protocol {
	case specs.TCP:
		flow, tables = p.connection(), []map[modelFlow]direction{m.openers, m.strays}
	case specs.UDP:
		flow.guestPort, flow.peerPort = p.guestPort, p.peerPort
	case specs.ICMP:
		flow.guestPort, flow.requests = p.guestPort, p.direction
	}

	return slices.ContainsFunc(tables, func(table map[modelFlow]direction) bool {
		begun, isKnown := table[flow]
		return isKnown && m.hasRule(p, begun)
	})
}

func (m *filterModel) permits(p testPacket) bool {
	own, back := m.hasRule(p, p.direction), m.hasRule(p, p.direction.opposite())
	flow := modelFlow{guest: p.guest, peer: p.peer, protocol: p.protocol}
	switch {
	case !p.isFragment && m.isForLink(p):
		return true
	case p.protocol == specs.TCP:
		return m.permitsSegment(p)
	case p.isError():
		_, recipient, _, _ := p.ends()
		sender, _, _, _ := p.quoted.ends()
		return own || (recipient == sender && m.knows(*p.quoted))
	case p.isICMP([]uint8{0}, []uint8{129}):
		flow.guestPort, flow.requests = p.guestPort, p.direction.opposite()
		_, wasRequested := m.flows[flow]
		return own || (back && wasRequested)
	case p.isICMP([]uint8{8}, []uint8{128}):
		flow.guestPort, flow.requests = p.guestPort, p.direction
	case p.protocol == specs.ICMP:
		return own
	case p.protocol == specs.UDP:
		flow.guestPort, flow.peerPort = p.guestPort, p.peerPort
	}

	begun, isKnown := m.flows[flow]
	if own && !isKnown {
		m.flows[flow] = p.direction
	}
	return own || (back && isKnown && begun != p.direction)
}
