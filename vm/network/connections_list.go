package network

import (
	"container/list"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
)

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

// The encoded connection list is a log: a connection that opens or closes appends an entry, so that
// only the end of the list has to be sent again. An entry takes 26 bytes (50 for IPv6) and holds, in
// order: its kind; one byte with the flag encodedIPv6 and the number of VLAN tags; the tags; both MAC
// addresses; and the IP address and port of each end.
//
// The kind of an open connection is the index of its NIC. The entries of the NIC's filter have kinds of their own.
const (
	entryOpenInFilter      = 0x40 // added to the index of the NIC
	entryTransientInFilter = 0x50 // likewise
	entryClosed            = 0x80 // added to the index of the NIC
	entryOpenedByClient    = 0xfd // applies to the connections that follow; a list begins in this state
	entryOpenedByGuest     = 0xfe
	entryListStart         = 0xff // later entries do not close the connections of earlier lists

	encodedIPv6 = 0x80
)

const (
	// maxListSize is the size at which a list is always compacted. The peer accepts 512 KiB.
	maxListSize = 500 << 10
	// maxCompactedSize leaves room for changes, unless the tracker's own tables take more.
	maxCompactedSize = 450 << 10
	// listSlack is how much even an empty list may grow between two compactions.
	listSlack = 4 << 10
)

// connList builds the encoded list of a guest's connections.
type connList struct {
	data          []byte // bytes never change once they are appended
	compactAt     int    // the size at which the list is due for compaction
	openedByGuest bool   // the state that applies to the next entry
}

// record appends a change of a NIC's table.
func (l *connList) record(nic int, k connInfo, open bool) {
	if !open {
		l.data = appendEntry(l.data, entryClosed|byte(nic), k)
		return
	}
	if k.openedByGuest && !l.openedByGuest {
		l.mark(entryOpenedByGuest)
	} else if !k.openedByGuest && l.openedByGuest {
		l.mark(entryOpenedByClient)
	}
	l.data, l.openedByGuest = appendEntry(l.data, byte(nic), k), k.openedByGuest
}

// recordChanges appends the difference between two states of a filter's table. It stops when the list is due for compaction.
func (l *connList) recordChanges(kind int, from, to openers) {
	for key, opener := range from {
		now, exists := to[key]
		if (!exists || now != opener) && len(l.data) < l.compactAt {
			l.record(kind, from.info(key), false)
		}
	}
	for key, opener := range to {
		former, existed := from[key]
		if (!existed || former != opener) && len(l.data) < l.compactAt {
			l.record(kind, to.info(key), true)
		}
	}
}

// recordAll appends the connections of a filter's table that have one opener, as far as they fit.
func (l *connList) recordAll(kind int, table openers, byGuest bool) {
	for key := range table {
		k := table.info(key)
		if k.openedByGuest == byGuest && len(l.data) < maxCompactedSize {
			l.record(kind, k, true)
		}
	}
}

// mark appends an entry that describes no connection.
func (l *connList) mark(kind byte) {
	nowhere := netip.AddrPortFrom(netip.IPv4Unspecified(), 0)
	l.data = appendEntry(l.data, kind, connInfo{flow: flow{guest: nowhere, client: nowhere}})
}

// compactIfDue starts the list again from the open connections once it has grown by half, which
// bounds the bytes sent for each change.
func (l *connList) compactIfDue(tables []*connTable, filters []filterCopy) {
	if len(l.data) < l.compactAt {
		return
	}
	*l = connList{}
	l.mark(entryListStart)
	for _, byGuest := range []bool{false, true} {
		for nic, table := range tables {
			for _, k := range table.list() {
				if k.openedByGuest == byGuest {
					l.record(nic, k, true)
				}
			}
		}
	}

	for _, byGuest := range []bool{true, false} { // a client's connection usually has a rule, by which a filter learns it again
		for nic, filter := range filters {
			l.recordAll(entryOpenInFilter+nic, filter.open, byGuest)
			l.recordAll(entryTransientInFilter+nic, filter.transient, byGuest)
		}
	}
	l.compactAt = min(len(l.data)*3/2+listSlack, maxListSize)
}

func appendEntry(data []byte, kind byte, k connInfo) []byte {
	var tags, family byte
	for ; int(tags) < len(k.tags) && k.tags[tags].protocol != 0; tags++ {
	}
	if k.guest.Addr().Is6() {
		family = encodedIPv6
	}
	data = append(data, kind, family|tags)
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
	return data
}

// errConnList means that the connection list of a checkpoint cannot be decoded.
var errConnList = errors.New("the guest's TCP connection list is corrupt")

// cutEntry decodes the first entry of data.
func cutEntry(data []byte) (kind byte, k connInfo, rest []byte, err error) {
	if len(data) < 2 {
		return 0, k, nil, errConnList
	}
	kind, tags, address := data[0], int(data[1]&^encodedIPv6), 4
	if data[1]&encodedIPv6 != 0 {
		address = 16
	}
	data = data[2:]
	if tags > len(k.tags) || len(data) < 4*tags+2*len(mac{})+2*(address+2) {
		return 0, k, nil, errConnList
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
	return kind, k, data, nil
}

// decodeConns decodes one or more concatenated lists. It returns, by NIC index, the connections that
// are open at the end of any of them.
func decodeConns(data []byte) (map[int][]connInfo, error) {
	type key struct {
		nic int
		flow
	}
	type opening struct {
		key
		info   connInfo
		closed bool
	}
	var openings []opening
	inList, byGuest := map[key]int{}, false // the values are indexes of openings
	for len(data) > 0 {
		kind, k, rest, err := cutEntry(data)
		if err != nil {
			return nil, err
		}
		data, k.openedByGuest = rest, byGuest
		switch id := (key{int(kind &^ entryClosed), k.flow}); {
		case kind == entryListStart:
			inList, byGuest = map[key]int{}, false
		case kind == entryOpenedByClient, kind == entryOpenedByGuest:
			byGuest = kind == entryOpenedByGuest
		case kind&entryClosed == 0:
			inList[id], openings = len(openings), append(openings, opening{key: id, info: k})
		default:
			if i, known := inList[id]; known {
				openings[i].closed = true
			}
		}
	}
	all, seen := map[int][]connInfo{}, map[key]bool{}
	for _, o := range slices.Backward(openings) { // the newest entry of a connection counts
		if !o.closed && !seen[o.key] {
			seen[o.key], all[o.nic] = true, append(all[o.nic], o.info)
		}
	}
	for _, open := range all {
		slices.Reverse(open)
	}
	return all, nil
}
