package network

import "container/list"

// maxTrackedConns limits the connections tracked per NIC.
const maxTrackedConns = 1024

// connInfo describes an open connection as it is sent to the host that may resume the guest.
type connInfo struct {
	flow
	macPair
	openedByGuest bool // false also if the handshake was not captured
}

// connTable lists the open connections seen on one NIC. When full, it evicts the connection that
// has been idle longest.
type connTable struct {
	byFlow   map[flow]*list.Element
	order    *list.List // of *connEntry, most recently seen first
	onChange func(k connInfo, open bool)
}

type connEntry struct {
	connInfo
	halfClosed    bool // one end has sent FIN
	closedByGuest bool // the end that sent FIN was the guest
}

// newConnTable returns a table that calls onChange after it has added or removed a connection.
func newConnTable(onChange func(k connInfo, open bool)) *connTable {
	return &connTable{byFlow: map[flow]*list.Element{}, order: list.New(), onChange: onChange}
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
		t.add(connInfo{flow: s.flow, macPair: s.macPair, openedByGuest: !s.fromGuest})
		return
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

// add adds a connection that the table does not have.
func (t *connTable) add(k connInfo) {
	if t.order.Len() >= maxTrackedConns {
		t.drop(t.order.Back())
	}
	t.byFlow[k.flow] = t.order.PushFront(&connEntry{connInfo: k})
	t.onChange(k, true)
}

func (t *connTable) drop(e *list.Element) {
	if e != nil {
		k := t.order.Remove(e).(*connEntry).connInfo
		delete(t.byFlow, k.flow)
		t.onChange(k, false)
	}
}

// list returns the connections, least recently seen first.
func (t *connTable) list() []connInfo {
	all := make([]connInfo, 0, t.order.Len())
	for e := t.order.Back(); e != nil; e = e.Prev() {
		all = append(all, e.Value.(*connEntry).connInfo)
	}
	return all
}
