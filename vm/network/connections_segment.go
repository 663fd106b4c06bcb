package network

import (
	"encoding/binary"
	"net/netip"
)

// flow identifies a TCP connection on one NIC.
type flow struct {
	tags          [2]vlanTag // outer tag first; zero if absent
	guest, client netip.AddrPort
}

// vlanTag is a VLAN tag without its priority bits, which may differ between the two directions.
type vlanTag struct{ protocol, id uint16 }

type mac [6]byte

// macPair holds the MAC addresses in the frames of a TCP connection between a guest and a client.
type macPair struct{ guestMAC, clientMAC mac }

// segment holds the fields of a TCP segment that connection tracking needs.
type segment struct {
	flow
	macPair
	fromGuest bool
	flags     uint8
	seq, ack  uint32
	window    uint16 // as in the header, without the scale factor
	length    uint32 // payload bytes
}

// TCP header flags.
const (
	flagFIN = 1 << iota
	flagSYN
	flagRST
	_
	flagACK
)

func (s segment) has(flags uint8) bool { return s.flags&flags != 0 }

// end returns the sequence number that follows the segment.
func (s segment) end() uint32 {
	end := s.seq + s.length
	if s.has(flagSYN) {
		end++
	}
	if s.has(flagFIN) {
		end++
	}
	return end
}

// isPureACK reports whether the segment carries only an acknowledgement. The sequence number of
// such a segment is its sender's SND.NXT.
func (s segment) isPureACK() bool { return s.length == 0 && s.flags&(flagSYN|flagFIN|flagRST) == 0 }

// seqAfter reports whether sequence number a comes after b, allowing for wraparound.
func seqAfter(a, b uint32) bool { return int32(a-b) > 0 }

const (
	typeIPv4       = 0x0800
	typeIPv6       = 0x86dd
	typeVLAN       = 0x8100
	typeQinQ       = 0x88a8 // 802.1ad service tag
	headerEthernet = 14
	headerIPv4     = 20
	headerIPv6     = 40
	headerTCP      = 20
	protoTCP       = 6
)

// parseSegment parses the captured start of an Ethernet frame whose full length was size. ok is
// false unless the frame holds an unfragmented TCP segment.
func parseSegment(frame []byte, size int, fromGuest bool) (s segment, ok bool) {
	if len(frame) < headerEthernet {
		return s, false
	}
	size = max(size, len(frame))
	target, source := mac(frame[0:6]), mac(frame[6:12])
	kind, rest := binary.BigEndian.Uint16(frame[12:]), frame[headerEthernet:]
	for i := 0; kind == typeVLAN || kind == typeQinQ; i++ {
		if i == len(s.tags) || len(rest) < 4 {
			return s, false
		}
		s.tags[i] = vlanTag{kind, binary.BigEndian.Uint16(rest) & 0xfff}
		kind, rest = binary.BigEndian.Uint16(rest[2:]), rest[4:]
	}
	size -= len(frame) - len(rest)
	var from, to netip.Addr
	var head []byte
	var length int
	switch kind {
	case typeIPv4:
		from, to, head, length, ok = parseIPv4(rest, size)
	case typeIPv6:
		from, to, head, length, ok = parseIPv6(rest, size)
	}
	if !ok || len(head) < headerTCP {
		return s, false
	}
	offset := int(head[12]>>4) * 4
	if offset < headerTCP || offset > length {
		return s, false
	}
	sourcePort, targetPort := binary.BigEndian.Uint16(head), binary.BigEndian.Uint16(head[2:])
	s.guest, s.client = netip.AddrPortFrom(to, targetPort), netip.AddrPortFrom(from, sourcePort)
	s.macPair = macPair{target, source}
	if s.fromGuest = fromGuest; fromGuest {
		s.guest, s.client, s.macPair = s.client, s.guest, macPair{source, target}
	}
	s.seq, s.ack = binary.BigEndian.Uint32(head[4:]), binary.BigEndian.Uint32(head[8:])
	s.flags, s.window, s.length = head[13], binary.BigEndian.Uint16(head[14:]), uint32(length-offset)
	return s, true
}

// parseIPv4 returns the addresses of a packet, the captured start of its TCP segment, and the
// segment's full length.
func parseIPv4(packet []byte, size int) (from, to netip.Addr, head []byte, length int, ok bool) {
	if len(packet) < headerIPv4 || packet[0]>>4 != 4 || packet[9] != protoTCP {
		return from, to, nil, 0, false
	}
	offset, total := int(packet[0]&15)*4, int(binary.BigEndian.Uint16(packet[2:]))
	if total == 0 { // too long for the length field (GSO)
		total = size
	}
	const fragmentMask = 0x3fff // the More Fragments flag and the fragment offset; fragments are ignored
	if offset < headerIPv4 || offset > len(packet) || total < offset || binary.BigEndian.Uint16(packet[6:])&fragmentMask != 0 {
		return from, to, nil, 0, false
	}
	return netip.AddrFrom4([4]byte(packet[12:16])), netip.AddrFrom4([4]byte(packet[16:20])), packet[offset:], total - offset, true
}

// parseIPv6 is like parseIPv4, and skips extension headers.
func parseIPv6(packet []byte, size int) (from, to netip.Addr, head []byte, length int, ok bool) {
	if len(packet) < headerIPv6 || packet[0]>>4 != 6 {
		return from, to, nil, 0, false
	}
	next, length := packet[6], int(binary.BigEndian.Uint16(packet[4:]))
	if length == 0 { // too long for the length field (GSO)
		length = size - headerIPv6
	}
	from, to = netip.AddrFrom16([16]byte(packet[8:24])), netip.AddrFrom16([16]byte(packet[24:40]))
	for head = packet[headerIPv6:]; next != protoTCP; {
		if len(head) < 8 {
			return from, to, nil, 0, false
		}
		skip := 8 * (int(head[1]) + 1)
		switch next {
		case 0, 43, 60, 135, 139, 140: // options, routing, mobility, HIP, shim6
		case 51: // AH counts its length in 4-byte units
			skip = 4 * (int(head[1]) + 2)
		default: // any other header, including a fragment header, is not parsed
			return from, to, nil, 0, false
		}
		if skip > len(head) {
			return from, to, nil, 0, false
		}
		next, head, length = head[0], head[skip:], length-skip
	}
	return from, to, head, length, length >= 0
}

// frame is an Ethernet frame to inject, either into the guest or into the NIC's network.
type frame struct {
	toGuest bool
	data    []byte
}

// buildPacket builds the Ethernet and IP headers of a frame from one end of a connection to the
// other. payload is the last size bytes of data, for the caller to fill in.
func buildPacket(f flow, l macPair, toGuest bool, protocol uint8, size int) (data, payload []byte, from, to netip.Addr) {
	source, target := l.guestMAC, l.clientMAC
	from, to = f.guest.Addr(), f.client.Addr()
	if toGuest {
		source, target, from, to = target, source, to, from
	}
	data = append(data, target[:]...)
	data = append(data, source[:]...)
	for _, tag := range f.tags {
		if tag.protocol != 0 {
			data = binary.BigEndian.AppendUint16(data, tag.protocol)
			data = binary.BigEndian.AppendUint16(data, tag.id)
		}
	}
	if from.Is4() {
		data = binary.BigEndian.AppendUint16(data, typeIPv4)
	} else {
		data = binary.BigEndian.AppendUint16(data, typeIPv6)
	}
	data = append(data, ipHeader(from, to, protocol, size)...)
	data = append(data, make([]byte, size)...)
	return data, data[len(data)-size:], from, to
}

func ipHeader(from, to netip.Addr, protocol uint8, size int) []byte {
	const hops = 64
	if from.Is4() {
		head := make([]byte, headerIPv4)
		head[0] = 0x45
		binary.BigEndian.PutUint16(head[2:], uint16(headerIPv4+size))
		head[6] = 0x40 // don't fragment, so no IP ID is needed
		head[8], head[9] = hops, protocol
		copy(head[12:], from.AsSlice())
		copy(head[16:], to.AsSlice())
		binary.BigEndian.PutUint16(head[10:], checksum(0, head))
		return head
	}
	head := make([]byte, headerIPv6)
	head[0] = 0x60
	binary.BigEndian.PutUint16(head[4:], uint16(size))
	head[6], head[7] = protocol, hops
	copy(head[8:], from.AsSlice())
	copy(head[24:], to.AsSlice())
	return head
}

// probeWindow is the window of probes and resets. A window of 0 would stall the other end.
const probeWindow = 1024

// buildSegment builds a TCP segment without payload from one end of a connection to the other.
func buildSegment(f flow, l macPair, toGuest bool, flags uint8, seq, ack uint32) frame {
	return buildSegmentWithWindow(f, l, toGuest, flags, seq, ack, probeWindow)
}

func buildSegmentWithWindow(f flow, l macPair, toGuest bool, flags uint8, seq, ack uint32, window uint16) frame {
	data, head, from, to := buildPacket(f, l, toGuest, protoTCP, headerTCP)
	source, target := f.guest.Port(), f.client.Port()
	if toGuest {
		source, target = target, source
	}
	binary.BigEndian.PutUint16(head, source)
	binary.BigEndian.PutUint16(head[2:], target)
	binary.BigEndian.PutUint32(head[4:], seq)
	if flags&flagACK != 0 {
		binary.BigEndian.PutUint32(head[8:], ack)
	}
	head[12], head[13] = headerTCP/4<<4, flags
	binary.BigEndian.PutUint16(head[14:], window)
	binary.BigEndian.PutUint16(head[16:], checksum(pseudoHeaderSum(from, to, protoTCP, len(head)), head))
	return frame{toGuest, data}
}

// buildUnreachable builds an ICMP destination-unreachable message to the client about its TCP
// segment seq. The message makes the client retransmit sooner: if seq is its oldest unacknowledged
// segment, the client reverts its retransmission backoff (RFC 6069).
func buildUnreachable(f flow, l macPair, seq uint32) frame {
	const quotedBytes = 8 // quoted TCP bytes: ports and sequence number
	protocol, kind, code := uint8(1), uint8(3), uint8(1)
	if f.client.Addr().Is6() {
		protocol, kind, code = 58, 1, 0
	}
	quoted := ipHeader(f.client.Addr(), f.guest.Addr(), protoTCP, headerTCP)
	data, message, from, to := buildPacket(f, l, false, protocol, 8+len(quoted)+quotedBytes)
	message[0], message[1] = kind, code
	segment := message[8+copy(message[8:], quoted):]
	binary.BigEndian.PutUint16(segment, f.client.Port())
	binary.BigEndian.PutUint16(segment[2:], f.guest.Port())
	binary.BigEndian.PutUint32(segment[4:], seq)
	var sum uint32
	if from.Is6() {
		sum = pseudoHeaderSum(from, to, protocol, len(message))
	}
	binary.BigEndian.PutUint16(message[2:], checksum(sum, message))
	return frame{false, data}
}

// pseudoHeaderSum returns the partial checksum of the IP pseudo-header.
func pseudoHeaderSum(from, to netip.Addr, protocol uint8, size int) uint32 {
	return partialSum(partialSum(uint32(protocol)+uint32(size), from.AsSlice()), to.AsSlice())
}

func partialSum(sum uint32, data []byte) uint32 {
	for ; len(data) > 1; data = data[2:] {
		sum += uint32(binary.BigEndian.Uint16(data))
	}
	if len(data) == 1 {
		sum += uint32(data[0]) << 8
	}
	return sum
}

// checksum returns the Internet checksum (RFC 1071) of data, starting from the partial sum initial.
func checksum(initial uint32, data []byte) uint16 {
	total := partialSum(initial, data)
	for total > 0xffff {
		total = total>>16 + total&0xffff
	}
	return ^uint16(total)
}
