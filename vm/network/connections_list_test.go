package network

import (
	"bytes"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"slices"
	"testing"
)

// encodeConns returns a list without closed connections, as release 0.3.0 writes it.
func encodeConns(byNIC ...[]connInfo) []byte {
	var l connList
	for nic, all := range byNIC {
		for _, k := range all {
			l.record(nic, k, true)
		}
	}
	return l.data
}

func withClientPort(k connInfo, port int) connInfo {
	k.client = netip.AddrPortFrom(k.client.Addr(), uint16(port))
	return k
}

func (w *ConnTracker) observeOpen(nic int, k connInfo) {
	w.observe(nic, segment{flow: k.flow, macPair: k.macPair, fromGuest: !k.openedByGuest, flags: flagSYN | flagACK})
}

func (w *ConnTracker) observeReset(nic int, k connInfo) {
	w.observe(nic, segment{flow: k.flow, flags: flagRST})
}

func TestConnListEncoding(t *testing.T) {
	data := encodeConns([]connInfo{testConn4, testConn6}, nil, []connInfo{testConn6})
	got, err := decodeConns(data)
	if want := map[int][]connInfo{0: {testConn4, testConn6}, 2: {testConn6}}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	for cut := 1; cut < len(data); cut++ {
		if got, err := decodeConns(data[:cut]); err == nil && len(got[0])+len(got[2]) > 2 {
			t.Errorf("truncated after %d bytes: %+v", cut, got)
		}
	}
	learned := NewConnTracker(ConnTrackerConfig{Taps: make([]string, 3)})
	learned.restore(got)
	if again, err := decodeConns(learned.EncodedConnections()); err != nil || !reflect.DeepEqual(again, got) {
		t.Errorf("learned %+v, %v", again, err)
	}
}

// With 1,000 connections open, the list stays right, and a change costs a few entries on average.
func TestConnListFollowsChanges(t *testing.T) {
	const conns, changes, entrySize = 1000, 10000, 26
	w, r := NewConnTracker(ConnTrackerConfig{Taps: make([]string, 2)}), rand.New(rand.NewPCG(1, 2))
	open := make([]connInfo, conns)
	var sent []byte
	cost := 0
	for i := range conns + changes/2 {
		slot := i
		if i >= conns {
			slot = r.IntN(conns)
			w.observeReset(slot%2, open[slot])
		}
		open[slot] = withClientPort(testConn4, i)
		open[slot].openedByGuest = r.IntN(10) == 0
		w.observeOpen(slot%2, open[slot])
		list := w.EncodedConnections()
		if !bytes.HasPrefix(list, sent) {
			sent = nil
		}
		cost, sent = cost+len(list)-len(sent), list
	}
	if each := cost / (conns + changes); each > 4*entrySize {
		t.Errorf("a change costs %d bytes", each)
	}
	got, err := decodeConns(sent)
	if err != nil || len(got) != 2 || len(got[0])+len(got[1]) != conns {
		t.Fatalf("the list has %d and %d connections on %d NICs: %v", len(got[0]), len(got[1]), len(got), err)
	}
	for slot, k := range open {
		if !slices.Contains(got[slot%2], k) {
			t.Fatalf("the list lacks %+v", k)
		}
	}
}

// A resumed guest still has the connections that were closed after its checkpoint.
func TestLaterConnListClosesNothingOfTheCheckpoint(t *testing.T) {
	w := NewConnTracker(ConnTrackerConfig{Taps: make([]string, 1)})
	before, closed, after := withClientPort(testConn4, 1), withClientPort(testConn4, 2), withClientPort(testConn4, 3)
	w.observeOpen(0, before)
	w.observeReset(0, before)
	w.observeOpen(0, closed)
	atCheckpoint := w.EncodedConnections()
	w.observeReset(0, closed)
	w.observeOpen(0, after)
	got, err := decodeConns(slices.Concat(atCheckpoint, w.EncodedConnections()))
	if want := []connInfo{closed, after}; err != nil || !slices.Equal(got[0], want) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(encodeConns([]connInfo{testConn4, testConn6}, []connInfo{testConn6}))
	f.Fuzz(func(t *testing.T, data []byte) {
		all, err := decodeConns(data)
		if err != nil {
			return
		}
		j := newBreakDetector(all[0], false)
		for _, k := range all[0] {
			buildSegment(k.flow, k.macPair, true, flagSYN, 0, 0)
			j.observe(j.conns[k.flow].probedAt, segment{flow: k.flow, flags: flagACK})
		}
	})
}
