package network

import (
	"net"
	"testing"
)

var low, high = net.HardwareAddr{0x52, 0x56, 0, 0, 0, 1}, net.HardwareAddr{0x52, 0x56, 0, 0, 0, 2}

// asSeenByPeer returns what the other host observes of this claim in one round.
func (c claim) says() heard {
	if c.here {
		return heard{rival: c.mac, holder: c.mac}
	}
	return heard{rival: c.mac}
}

// stepBoth runs one round in which each host observes the other's previous state.
func together(a, b *claim) {
	fromA, fromB := a.says(), b.says()
	a.step(fromB)
	b.step(fromA)
}

// Exactly one host claims the VIP, whatever head start either has.
func TestOneTakesIt(t *testing.T) {
	for _, macs := range [][2]net.HardwareAddr{{low, high}, {high, low}} {
		for ahead := range 2 * silences {
			a, b := claim{mac: macs[0]}, claim{mac: macs[1]}
			for range ahead {
				a.step(heard{})
			}
			had := a.here
			for round := range 3 * silences {
				if together(&a, &b); a.here && b.here || had && !a.here {
					t.Fatalf("%v is %d rounds ahead; in round %d: %+v, %+v", a.mac, ahead, round, a, b)
				}
			}
			if !a.here && !b.here {
				t.Errorf("%v is %d rounds ahead: nobody has it", a.mac, ahead)
			}
		}
	}
}

// When a partition heals, one of the two holders yields at once and the other announces the VIP.
func TestCableIsBack(t *testing.T) {
	a, b := claim{mac: low}, claim{mac: high}
	for range silences + loud {
		a.step(heard{})
		b.step(heard{})
	}
	if !a.here || !b.here || a.announces() {
		t.Fatalf("apart: %+v, %+v", a, b)
	}
	b.step(a.says())
	if a.step(b.says()); !a.here || b.here || !a.announces() {
		t.Errorf("together: %+v, %+v", a, b)
	}
}

func TestSilenceThatWasNotHeard(t *testing.T) {
	c := claim{mac: low}
	for range 2 * silences {
		if c.step(heard{late: true}); c.here {
			t.Fatal("a process that stood still takes the address")
		}
	}
}

func TestStranger(t *testing.T) {
	c := claim{mac: low, here: true}
	if c.step(heard{holder: net.HardwareAddr{0xf0, 0, 0, 0, 0, 1}}); c.here {
		t.Error("it keeps the address of another machine")
	}
}
