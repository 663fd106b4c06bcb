package network

import (
	"encoding/binary"
	"net/netip"
	"reflect"
	"testing"

	"golang.org/x/sys/unix"
)

var testConn6 = connInfo{
	flow: flow{
		guest:  netip.MustParseAddrPort("[fd00::1]:443"),
		client: netip.MustParseAddrPort("[fd00::2]:50000"),
		tags:   [2]vlanTag{{typeQinQ, 7}, {typeVLAN, 4094}},
	},
	macPair: macPair{mac{2, 1}, mac{2, 2}},
}

// A built segment parses back to the same fields in both directions.
func TestBuildSegmentRoundTrip(t *testing.T) {
	for _, k := range []connInfo{testConn4, testConn6} {
		for _, toGuest := range []bool{true, false} {
			f := buildSegment(k.flow, k.macPair, toGuest, flagACK|flagRST, 1, 1<<31)
			got, ok := parseSegment(f.data, 0, !toGuest)
			want := segment{flow: k.flow, macPair: k.macPair, fromGuest: !toGuest, flags: flagACK | flagRST, seq: 1, ack: 1 << 31, window: probeWindow}
			if !ok || got != want {
				t.Errorf("got %+v, %t, want %+v", got, ok, want)
			}
		}
		if _, ok := parseSegment(buildUnreachable(k.flow, k.macPair, 1).data, 0, true); ok {
			t.Error("an ICMP message was parsed as a TCP segment")
		}
	}
}

// frame6 builds an IPv6 frame with extension headers and a TCP segment of ten payload bytes.
func frame6(first byte, headers ...byte) []byte {
	f := buildSegment(flow{guest: testConn6.guest, client: testConn6.client}, testConn6.macPair, true, flagACK, 5, 6).data
	at := headerEthernet + headerIPv6
	f = append(append(append(f[:at:at], headers...), f[at:]...), make([]byte, 10)...)
	f[headerEthernet+6] = first
	binary.BigEndian.PutUint16(f[headerEthernet+4:], uint16(len(f)-at))
	return f
}

func TestParseSegment(t *testing.T) {
	options := []byte{60, 0, 0, 0, 0, 0, 0, 0}
	more := append([]byte{protoTCP, 1}, make([]byte, 14)...)
	v4 := buildSegment(testConn4.flow, testConn4.macPair, true, flagACK, 5, 6).data
	change := func(at int, to byte) []byte { f := append([]byte{}, v4...); f[at] = to; return f }
	huge := change(headerEthernet+3, 0) // total length 0, as with GSO
	for name, test := range map[string]struct {
		frame  []byte
		size   int
		length int // payload length; negative if parsing must fail
	}{
		"IPv4":                      {v4, 0, 0},
		"padded":                    {append(v4[:len(v4):len(v4)], 0, 0, 0, 0, 0, 0), 0, 0},
		"huge":                      {huge, len(huge) + 70000, 70000},
		"a fragment":                {change(headerEthernet+6, 0x20), 0, -1},
		"UDP":                       {change(headerEthernet+9, unix.IPPROTO_UDP), 0, -1},
		"ARP":                       {change(13, 6), 0, -1},
		"header longer than packet": {change(headerEthernet+headerIPv4+12, 0xf0), 0, -1},
		"IPv6":                      {frame6(protoTCP), 0, 10},
		"IPv6 with options":         {frame6(0, append(options, more...)...), 0, 10},
		"authenticated":             {frame6(51, append([]byte{protoTCP, 4}, make([]byte, 22)...)...), 0, 10},
		"IPv6 fragment":             {frame6(44, protoTCP, 0, 0, 1, 0, 0, 0, 0), 0, -1},
		"options without end":       {frame6(0, protoTCP, 255, 0, 0, 0, 0, 0, 0), 0, -1},
	} {
		got, ok := parseSegment(test.frame, test.size, false)
		if ok != (test.length >= 0) || ok && (int(got.length) != test.length || got.seq != 5 || got.ack != 6) {
			t.Errorf("%s: %+v, %t", name, got, ok)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(buildSegment(testConn4.flow, testConn4.macPair, true, flagACK, 5, 6).data, 0)
	f.Add(buildSegment(testConn6.flow, testConn6.macPair, false, flagSYN, 5, 6).data, 100)
	f.Add(frame6(0, protoTCP, 0, 0, 0, 0, 0, 0, 0), 0)
	f.Fuzz(func(t *testing.T, frame []byte, size int) {
		s, ok := parseSegment(frame, size, true)
		if !ok {
			return
		}
		back, ok := parseSegment(buildSegment(s.flow, s.macPair, false, s.flags, s.seq, s.ack).data, 0, true)
		if !ok || back.flow != s.flow || back.macPair != s.macPair {
			t.Errorf("no valid reply can be built for %+v", s)
		}
	})
}

func TestConnTable(t *testing.T) {
	table := newConnTable(func(connInfo, bool) {})
	observe := func(k connInfo, fromGuest bool, flags uint8) {
		table.observe(segment{flow: k.flow, macPair: k.macPair, fromGuest: fromGuest, flags: flags})
	}
	observe(testConn6, false, flagSYN) // unanswered
	observe(testConn4, true, flagSYN|flagACK)
	observe(testConn6, true, flagACK)
	if got := table.list(); !reflect.DeepEqual(got, []connInfo{testConn4, testConn6}) {
		t.Fatalf("the open connections are %+v", got)
	}
	observe(testConn4, true, flagFIN|flagACK)
	observe(testConn4, true, flagFIN|flagACK) // retransmitted
	observe(testConn6, false, flagRST)
	if got := table.list(); !reflect.DeepEqual(got, []connInfo{testConn4}) {
		t.Errorf("with a half-open connection the list is %+v", got)
	}
	observe(testConn4, false, flagFIN|flagACK)
	observe(testConn4, true, flagFIN|flagACK) // the last ACK was lost
	if got := table.list(); len(got) > 0 {
		t.Errorf("a closed connection is still listed: %+v", got)
	}
	for port := range uint16(maxTrackedConns + 1) {
		k := testConn4
		k.client = netip.AddrPortFrom(k.client.Addr(), port)
		observe(k, true, flagACK)
	}
	if got := table.list(); len(got) != maxTrackedConns || got[0].client.Port() != 1 || got[maxTrackedConns-1].client.Port() != maxTrackedConns {
		t.Errorf("the overfull table retains %d connections, from %v to %v", len(got), got[0].client, got[len(got)-1].client)
	}
}
