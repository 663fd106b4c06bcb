package network

import (
	"net"
	"testing"
)

var lowMAC, highMAC = net.HardwareAddr{0x52, 0x56, 0, 0, 0, 1}, net.HardwareAddr{0x52, 0x56, 0, 0, 0, 2}

// asSeenByPeer returns what the other host observes of this host in one round of ARP probing.
func (c vipClaim) asSeenByPeer() probeResult {
	if c.held {
		return probeResult{rival: c.mac, holder: c.mac}
	}
	return probeResult{rival: c.mac}
}

// stepBoth runs one round in which each host observes the other's previous state.
func stepBoth(a, b *vipClaim) {
	fromA, fromB := a.asSeenByPeer(), b.asSeenByPeer()
	a.step(fromB)
	b.step(fromA)
}

// Exactly one host claims the VIP, whatever head start either has.
func TestExactlyOneHostClaimsVIP(t *testing.T) {
	for _, macs := range [][2]net.HardwareAddr{{lowMAC, highMAC}, {highMAC, lowMAC}} {
		for ahead := range 2 * claimAfterRounds {
			a, b := vipClaim{mac: macs[0]}, vipClaim{mac: macs[1]}
			for range ahead {
				a.step(probeResult{})
			}
			had := a.held
			for round := range 3 * claimAfterRounds {
				if stepBoth(&a, &b); a.held && b.held || had && !a.held {
					t.Fatalf("%v is %d rounds ahead; in round %d: %+v, %+v", a.mac, ahead, round, a, b)
				}
			}
			if !a.held && !b.held {
				t.Errorf("%v is %d rounds ahead: no host holds the VIP", a.mac, ahead)
			}
		}
	}
}

// When a partition heals, one of the two holders yields at once and the other announces the VIP.
func TestVIPAfterPartitionHeals(t *testing.T) {
	a, b := vipClaim{mac: lowMAC}, vipClaim{mac: highMAC}
	for range claimAfterRounds + announceRounds {
		a.step(probeResult{})
		b.step(probeResult{})
	}
	if !a.held || !b.held || a.shouldAnnounce() {
		t.Fatalf("apart: %+v, %+v", a, b)
	}
	b.step(a.asSeenByPeer())
	if a.step(b.asSeenByPeer()); !a.held || b.held || !a.shouldAnnounce() {
		t.Errorf("together: %+v, %+v", a, b)
	}
}

func TestStalledRoundsDoNotClaimVIP(t *testing.T) {
	c := vipClaim{mac: lowMAC}
	for range 2 * claimAfterRounds {
		if c.step(probeResult{stalled: true}); c.held {
			t.Fatal("a stalled process claimed the VIP")
		}
	}
}

func TestVIPYieldsToOtherMachine(t *testing.T) {
	c := vipClaim{mac: lowMAC, held: true}
	if c.step(probeResult{holder: net.HardwareAddr{0xf0, 0, 0, 0, 0, 1}}); c.held {
		t.Error("the VIP was not released to another machine that holds it")
	}
}
