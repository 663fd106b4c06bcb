package network

import (
	"encoding/binary"
	"net/netip"
)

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
