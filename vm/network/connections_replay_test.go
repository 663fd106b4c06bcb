package network

import (
	"encoding/binary"
	"testing"
)

// dataFrame returns a frame with a TCP segment from the guest.
func dataFrame(k connInfo, payload int) []byte {
	data, head, _, _ := buildPacket(k.flow, k.macPair, false, protoTCP, headerTCP+payload)
	binary.BigEndian.PutUint16(head, k.guest.Port())
	binary.BigEndian.PutUint16(head[2:], k.client.Port())
	head[12], head[13] = headerTCP/4<<4, flagACK
	return data
}

func TestReplaySelectorTakesOnlyTCPThatNeedsRetransmission(t *testing.T) {
	datagram, _, _, _ := buildPacket(testConn4.flow, testConn4.macPair, false, 17, 100)
	for name, test := range map[string]struct {
		frame []byte
		want  bool
	}{
		"IPv4 data":    {dataFrame(testConn4, 100), true},
		"IPv6 data":    {dataFrame(testConn6, 100), true},
		"SYN-ACK":      {buildSegment(testConn4.flow, testConn4.macPair, false, flagSYN|flagACK, 1, 2).data, true},
		"FIN":          {buildSegment(testConn4.flow, testConn4.macPair, false, flagFIN|flagACK, 1, 2).data, true},
		"pure ACK":     {dataFrame(testConn4, 0), false},
		"UDP":          {datagram, false},
		"ICMP":         {buildUnreachable(testConn6.flow, testConn6.macPair, 1).data, false},
		"announcement": {BuildAnnouncement(testConn4.guestMAC[:]), false},
		"nothing":      {nil, false},
	} {
		if got := new(ReplaySelector).Accept(test.frame); got != test.want {
			t.Errorf("%s: accepted: %t", name, got)
		}
	}
}

func TestReplaySelectorLeavesRoomForOtherConnections(t *testing.T) {
	var r ReplaySelector
	total := 0
	offer := func(port int) bool {
		f := dataFrame(withClientPort(testConn4, port), 1400)
		accepted := r.Accept(f)
		if accepted {
			total += len(f)
		}
		return accepted
	}
	for range 1000 {
		offer(1)
	}
	if total == 0 || total > maxReplayBytesPerConn || !offer(2) {
		t.Errorf("a download has taken %d bytes, or displaced a reply", total)
	}
	for port := range 1000 {
		offer(port)
	}
	if total > MaxReplayBytes || total < MaxReplayBytes/2 {
		t.Errorf("%d bytes were accepted", total)
	}
}
