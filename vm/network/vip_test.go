package network

import (
	"fmt"
	"net"
	"strings"
	"testing"
)

func TestParseService(t *testing.T) {
	type options struct {
		bridge, address, gateway, check string
		ports                           []int
		to                              []string
	}
	parse := func(change func(*options)) (VIPService, error) {
		w := options{"br0", "10.0.0.80/24", "10.0.0.1", "/health", []int{80, 443, 80}, []string{"10.0.0.81", "10.0.0.82"}}
		change(&w)
		return ParseVIPService(w.bridge, w.address, w.gateway, w.check, w.ports, w.to)
	}
	if s, err := parse(func(*options) {}); err != nil || fmt.Sprint(s.Backends) != "[10.0.0.81:80 10.0.0.82:80 10.0.0.81:443 10.0.0.82:443]" {
		t.Errorf("%+v, %v", s, err)
	}
	if s, err := parse(func(w *options) { w.gateway = "" }); err != nil || s.Gateway.IsValid() {
		t.Errorf("without a gateway: %+v, %v", s, err)
	}
	for want, change := range map[string]func(*options){
		`address "10.0.0.80"`:   func(w *options) { w.address = "10.0.0.80" },
		`address "10.0.0.0/24"`: func(w *options) { w.address = "10.0.0.0/24" },
		`address "fd00::1/64"`:  func(w *options) { w.address = "fd00::1/64" },
		`gateway "10.0.1.1"`:    func(w *options) { w.gateway = "10.0.1.1" },
		`to "10.0.0.80"`:        func(w *options) { w.to[1] = "10.0.0.80" },
		`to "10.0.0.81:80"`:     func(w *options) { w.to[0] = "10.0.0.81:80" },
		`check "health"`:        func(w *options) { w.check = "health" },
		`check "/a\r\nb"`:       func(w *options) { w.check = "/a\r\nb" },
		"port 65536":            func(w *options) { w.ports[0] = 65536 },
		"a port":                func(w *options) { w.ports = nil },
		"a bridge":              func(w *options) { w.bridge = "" },
		"32 at most":            func(w *options) { w.ports = make([]int, 17) },
	} {
		if _, err := parse(change); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
}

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
