package network

import (
	"net"
	"testing"
)

var low, high = net.HardwareAddr{0x52, 0x56, 0, 0, 0, 1}, net.HardwareAddr{0x52, 0x56, 0, 0, 0, 2}

// says is what the other host hears of one.
func (c claim) says() heard {
	if c.here {
		return heard{rival: c.mac, holder: c.mac}
	}
	return heard{rival: c.mac}
}

// together is a round in which each hears the other as it was before.
func together(a, b *claim) {
	fromA, fromB := a.says(), b.says()
	a.step(fromB)
	b.step(fromA)
}

// TestOneTakesIt, however long one host is there before the other.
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

// TestCableIsBack: of two that have it one gives way at once, and the other tells the network.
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
