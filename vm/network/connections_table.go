package network

import (
	"container/list"
	"encoding/binary"
	"errors"
	"net/netip"
)

// mostOpen bounds the connections of a card that are kept: they travel with every
// checkpoint, and each takes 36 bytes there, with IPv6 60.
const mostOpen = 1024

// connectionsTable has the open connections of a card, as far as they were heard. If there are
// more than it has room for, it forgets that which was silent for longest.
type connectionsTable struct {
	byFlow  map[flow]*list.Element
	order   *list.List // of *open, the one heard last first
	changed bool       // since list was called last
}

type connectionsOpen struct {
	flow
	link
	half bool // one end has said that it sends nothing more
	by   bool // whether that was the guest
}

func newTable() *connectionsTable {
	return &connectionsTable{byFlow: map[flow]*list.Element{}, order: list.New()}
}

// heard learns from a segment. Not all have to be heard, but those that begin or end a
// connection.
func (t *connectionsTable) heard(s segment) {
	e := t.byFlow[s.flow]
	switch {
	case s.has(flagRST):
		t.drop(e)
		return
	case s.has(flagSYN) && !s.has(flagACK):
		t.drop(e) // the ports are used again
		return
	case e == nil && (s.has(flagFIN) || !s.fromGuest && !s.has(flagSYN)):
		return // it ends, or is not the guest's: a bridge floods what it does not know
	case e == nil:
		if t.order.Len() >= mostOpen {
			t.drop(t.order.Back())
		}
		e = t.order.PushFront(&connectionsOpen{flow: s.flow})
		t.byFlow[s.flow] = e
		t.changed = true
	}
	t.order.MoveToFront(e)
	o := e.Value.(*connectionsOpen)
	o.link = s.link
	if !s.has(flagFIN) {
		return
	}
	if o.half && o.by != s.fromGuest {
		t.drop(e)
		return
	}
	o.half, o.by = true, s.fromGuest
}

func (t *connectionsTable) drop(e *list.Element) {
	if e != nil {
		t.changed = true
		delete(t.byFlow, t.order.Remove(e).(*connectionsOpen).flow)
	}
}

// known is a connection that another host has heard.
type known struct {
	flow
	link
}

// list gives the connections, the one heard last first.
func (t *connectionsTable) list() []known {
	t.changed = false
	all := make([]known, 0, t.order.Len())
	for e := t.order.Front(); e != nil; e = e.Next() {
		o := e.Value.(*connectionsOpen)
		all = append(all, known{o.flow, o.link})
	}
	return all
}

// learn takes in what list gave on another host.
func (t *connectionsTable) learn(all []known) {
	for i := len(all) - 1; i >= 0; i-- {
		t.heard(segment{flow: all[i].flow, link: all[i].link, fromGuest: true, flags: flagACK})
	}
}

// errList: what came with a checkpoint is no list of connections.
var errList = errors.New("the list of the guest's connections is damaged")

// The form of a connection in a checkpoint: the card, how many tags there are and
// whether the addresses are long, the tags, the ends' MACs, addresses and ports.
const long = 0x80

// appendTo adds the connections of a card.
func appendTo(data []byte, card int, all []known) []byte {
	for _, k := range all {
		var tags, kind byte
		for ; int(tags) < len(k.tags) && k.tags[tags].protocol != 0; tags++ {
		}
		if k.guest.Addr().Is6() {
			kind = long
		}
		data = append(data, byte(card), kind|tags)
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

// connectionsDecode gives the connections by card.
func connectionsDecode(data []byte) (map[int][]known, error) {
	all := map[int][]known{}
	for len(data) > 0 {
		if len(data) < 2 {
			return nil, errList
		}
		card, tags, address := int(data[0]), int(data[1]&^long), 4
		if data[1]&long != 0 {
			address = 16
		}
		data = data[2:]
		var k known
		if tags > len(k.tags) || len(data) < 4*tags+2*len(mac{})+2*(address+2) {
			return nil, errList
		}
		for i := range tags {
			k.tags[i] = tag{binary.BigEndian.Uint16(data), binary.BigEndian.Uint16(data[2:])}
			data = data[4:]
		}
		k.guestMAC, k.clientMAC, data = mac(data[:6]), mac(data[6:12]), data[12:]
		for _, end := range []*netip.AddrPort{&k.guest, &k.client} {
			addr, _ := netip.AddrFromSlice(data[:address])
			*end = netip.AddrPortFrom(addr, binary.BigEndian.Uint16(data[address:]))
			data = data[address+2:]
		}
		all[card] = append(all[card], k)
	}
	return all, nil
}
