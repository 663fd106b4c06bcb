package network

import (
	"container/list"
	"encoding/binary"
	"errors"
	"net/netip"
)

// maxTrackedConns limits the connections tracked per NIC. They are sent with every checkpoint, at
// 36 bytes each (60 for IPv6).
const maxTrackedConns = 1024

// connTable lists the open connections seen on one NIC. When full, it evicts the connection that
// has been idle longest.
type connTable struct {
	byFlow  map[flow]*list.Element
	order   *list.List // of *connEntry, most recently seen first
	changed bool       // the table has changed since the last call of list
}

type connEntry struct {
	flow
	macPair
	halfClosed    bool // one end has sent FIN
	closedByGuest bool // the end that sent FIN was the guest
}

func newConnTable() *connTable {
	return &connTable{byFlow: map[flow]*list.Element{}, order: list.New()}
}

// observe updates the table from a segment. The table must see every SYN, FIN and RST; other
// segments may be sampled.
func (t *connTable) observe(s segment) {
	e := t.byFlow[s.flow]
	switch {
	case s.has(flagRST):
		t.drop(e)
		return
	case s.has(flagSYN) && !s.has(flagACK):
		t.drop(e) // a new connection is reusing the ports of an old one
		return
	case e == nil && (s.has(flagFIN) || !s.fromGuest && !s.has(flagSYN)):
		return // an unknown connection that is closing, or a frame that the bridge flooded to all ports
	case e == nil:
		if t.order.Len() >= maxTrackedConns {
			t.drop(t.order.Back())
		}
		e = t.order.PushFront(&connEntry{flow: s.flow})
		t.byFlow[s.flow] = e
		t.changed = true
	}
	t.order.MoveToFront(e)
	o := e.Value.(*connEntry)
	o.macPair = s.macPair
	if !s.has(flagFIN) {
		return
	}
	if o.halfClosed && o.closedByGuest != s.fromGuest {
		t.drop(e)
		return
	}
	o.halfClosed, o.closedByGuest = true, s.fromGuest
}

func (t *connTable) drop(e *list.Element) {
	if e != nil {
		t.changed = true
		delete(t.byFlow, t.order.Remove(e).(*connEntry).flow)
	}
}

// connInfo describes an open connection as it is sent with a checkpoint.
type connInfo struct {
	flow
	macPair
}

// list returns the connections, most recently seen first, and clears changed.
func (t *connTable) list() []connInfo {
	t.changed = false
	all := make([]connInfo, 0, t.order.Len())
	for e := t.order.Front(); e != nil; e = e.Next() {
		o := e.Value.(*connEntry)
		all = append(all, connInfo{o.flow, o.macPair})
	}
	return all
}

// restore adds the connections that the guest's previous host sent with a checkpoint.
func (t *connTable) restore(all []connInfo) {
	for i := len(all) - 1; i >= 0; i-- {
		t.observe(segment{flow: all[i].flow, macPair: all[i].macPair, fromGuest: true, flags: flagACK})
	}
}

// errConnList means that the connection list of a checkpoint cannot be decoded.
var errConnList = errors.New("the guest's TCP connection list is corrupt")

// encodedIPv6 is the flag for an IPv6 connection in the encoded connection list. An entry of that
// list holds, in order: the NIC index; one byte with this flag and the number of VLAN tags; the
// tags; both MAC addresses; and the IP address and port of each end.
const encodedIPv6 = 0x80

// appendConns appends the encoded connections of one NIC to data.
func appendConns(data []byte, nic int, all []connInfo) []byte {
	for _, k := range all {
		var tags, kind byte
		for ; int(tags) < len(k.tags) && k.tags[tags].protocol != 0; tags++ {
		}
		if k.guest.Addr().Is6() {
			kind = encodedIPv6
		}
		data = append(data, byte(nic), kind|tags)
		for _, tag := range k.tags[:tags] {
			data = binary.BigEndian.AppendUint16(data, tag.protocol)
			data = binary.BigEndian.AppendUint16(data, tag.id)
		}
		data = append(data, k.guestMAC[:]...)
		data = append(data, k.clientMAC[:]...)
		for _, end := range []netip.AddrPort{k.guest, k.client} {
			data = append(data, end.Addr().AsSlice()...)
			data = binary.BigEndian.AppendUint16(data, end.Port())
		}
	}
	return data
}

// decodeConns decodes a connection list and groups it by NIC index.
func decodeConns(data []byte) (map[int][]connInfo, error) {
	all := map[int][]connInfo{}
	for len(data) > 0 {
		if len(data) < 2 {
			return nil, errConnList
		}
		nic, tags, address := int(data[0]), int(data[1]&^encodedIPv6), 4
		if data[1]&encodedIPv6 != 0 {
			address = 16
		}
		data = data[2:]
		var k connInfo
		if tags > len(k.tags) || len(data) < 4*tags+2*len(mac{})+2*(address+2) {
			return nil, errConnList
		}
		for i := range tags {
			k.tags[i] = vlanTag{binary.BigEndian.Uint16(data), binary.BigEndian.Uint16(data[2:])}
			data = data[4:]
		}
		k.guestMAC, k.clientMAC, data = mac(data[:6]), mac(data[6:12]), data[12:]
		for _, end := range []*netip.AddrPort{&k.guest, &k.client} {
			addr, _ := netip.AddrFromSlice(data[:address])
			*end = netip.AddrPortFrom(addr, binary.BigEndian.Uint16(data[address:]))
			data = data[address+2:]
		}
		all[nic] = append(all[nic], k)
	}
	return all, nil
}
