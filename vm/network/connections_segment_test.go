package network

import (
	"encoding/binary"
	"net/netip"
	"reflect"
	"testing"

	"golang.org/x/sys/unix"
)

var six = known{
	flow: flow{guest: netip.MustParseAddrPort("[fd00::1]:443"), client: netip.MustParseAddrPort("[fd00::2]:50000"), tags: [2]tag{{typeVLANs, 7}, {typeVLAN, 4094}}},
	link: link{mac{2, 1}, mac{2, 2}},
}

// A built segment parses back to the same fields in both directions.
func TestFrames(t *testing.T) {
	for _, k := range []known{one, six} {
		for _, toGuest := range []bool{true, false} {
			f := tell(k.flow, k.link, toGuest, flagACK|flagRST, 1, 1<<31)
			got, ok := connectionsParse(f.data, 0, !toGuest)
			if want := (segment{flow: k.flow, link: k.link, fromGuest: !toGuest, flags: flagACK | flagRST, seq: 1, ack: 1 << 31}); !ok || got != want {
				t.Errorf("got %+v, %t, want %+v", got, ok, want)
			}
		}
		if _, ok := connectionsParse(unreachable(k.flow, k.link, 1).data, 0, true); ok {
			t.Error("a message of ICMP is taken for a segment")
		}
	}
}

// frame6 builds an IPv6 frame with extension headers and a TCP segment of ten payload bytes.
func frame6(first byte, headers ...byte) []byte {
	f := tell(flow{guest: six.guest, client: six.client}, six.link, true, flagACK, 5, 6).data
	at := ethernet + headerIPv6
	f = append(append(append(f[:at:at], headers...), f[at:]...), make([]byte, 10)...)
	f[ethernet+6] = first
	binary.BigEndian.PutUint16(f[ethernet+4:], uint16(len(f)-at))
	return f
}

func TestParse(t *testing.T) {
	options := []byte{60, 0, 0, 0, 0, 0, 0, 0}
	more := append([]byte{tcp, 1}, make([]byte, 14)...)
	v4 := tell(one.flow, one.link, true, flagACK, 5, 6).data
	change := func(at int, to byte) []byte { f := append([]byte{}, v4...); f[at] = to; return f }
	huge := change(ethernet+3, 0) // total length 0, as with GSO
	for name, test := range map[string]struct {
		frame  []byte
		size   int
		length int // payload length; negative if parsing must fail
	}{
		"IPv4":                      {v4, 0, 0},
		"padded":                    {append(v4[:len(v4):len(v4)], 0, 0, 0, 0, 0, 0), 0, 0},
		"huge":                      {huge, len(huge) + 70000, 70000},
		"a fragment":                {change(ethernet+6, 0x20), 0, -1},
		"UDP":                       {change(ethernet+9, unix.IPPROTO_UDP), 0, -1},
		"ARP":                       {change(13, 6), 0, -1},
		"header longer than packet": {change(ethernet+headerIPv4+12, 0xf0), 0, -1},
		"IPv6":                      {frame6(tcp), 0, 10},
		"IPv6 with options":         {frame6(0, append(options, more...)...), 0, 10},
		"authenticated":             {frame6(51, append([]byte{tcp, 4}, make([]byte, 22)...)...), 0, 10},
		"IPv6 fragment":             {frame6(44, tcp, 0, 0, 1, 0, 0, 0, 0), 0, -1},
		"options without end":       {frame6(0, tcp, 255, 0, 0, 0, 0, 0, 0), 0, -1},
	} {
		got, ok := connectionsParse(test.frame, test.size, false)
		if ok != (test.length >= 0) || ok && (int(got.length) != test.length || got.seq != 5 || got.ack != 6) {
			t.Errorf("%s: %+v, %t", name, got, ok)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(tell(one.flow, one.link, true, flagACK, 5, 6).data, 0)
	f.Add(tell(six.flow, six.link, false, flagSYN, 5, 6).data, 100)
	f.Add(frame6(0, tcp, 0, 0, 0, 0, 0, 0, 0), 0)
	f.Fuzz(func(t *testing.T, frame []byte, size int) {
		s, ok := connectionsParse(frame, size, true)
		if !ok {
			return
		}
		if back, ok := connectionsParse(tell(s.flow, s.link, false, s.flags, s.seq, s.ack).data, 0, true); !ok || back.flow != s.flow || back.link != s.link {
			t.Errorf("%+v cannot be answered", s)
		}
	})
}

func TestTable(t *testing.T) {
	table := newTable()
	hear := func(k known, fromGuest bool, flags uint8) {
		table.heard(segment{flow: k.flow, link: k.link, fromGuest: fromGuest, flags: flags})
	}
	hear(six, false, flagSYN) // unanswered
	hear(one, true, flagSYN|flagACK)
	hear(six, true, flagACK)
	if got := table.list(); !reflect.DeepEqual(got, []known{six, one}) {
		t.Fatalf("open are %+v", got)
	}
	hear(one, true, flagFIN|flagACK)
	hear(one, true, flagFIN|flagACK) // retransmitted
	hear(six, false, flagRST)
	if got := table.list(); !reflect.DeepEqual(got, []known{one}) {
		t.Errorf("half open is %+v", got)
	}
	hear(one, false, flagFIN|flagACK)
	hear(one, true, flagFIN|flagACK) // the last ACK was lost
	if got := table.list(); len(got) > 0 {
		t.Errorf("closed is %+v", got)
	}
	for port := range uint16(mostOpen + 1) {
		k := one
		k.client = netip.AddrPortFrom(k.client.Addr(), port)
		hear(k, true, flagACK)
	}
	if got := table.list(); len(got) != mostOpen || got[0].client.Port() != mostOpen || got[mostOpen-1].client.Port() != 1 {
		t.Errorf("of too many %d are kept, from %v to %v", len(got), got[0].client, got[len(got)-1].client)
	}
}

func TestList(t *testing.T) {
	data := appendTo(appendTo(nil, 0, []known{one, six}), 7, []known{six})
	got, err := connectionsDecode(data)
	if want := map[int][]known{0: {one, six}, 7: {six}}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	for cut := 1; cut < len(data); cut++ {
		if got, err := connectionsDecode(data[:cut]); err == nil && len(got[0])+len(got[7]) > 2 {
			t.Errorf("cut after %d bytes: %+v", cut, got)
		}
	}
	learned := newTable()
	learned.learn(got[0])
	if list := learned.list(); !reflect.DeepEqual(list, got[0]) {
		t.Errorf("learned %+v", list)
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(appendTo(appendTo(nil, 0, []known{one, six}), 7, []known{six}))
	f.Fuzz(func(t *testing.T, data []byte) {
		all, err := connectionsDecode(data)
		if err != nil {
			return
		}
		j := newJudge(all[0])
		for _, k := range all[0] {
			tell(k.flow, k.link, true, flagSYN, 0, 0)
			j.heard(j.suspects[k.flow].asked, segment{flow: k.flow, flags: flagACK})
		}
	})
}
