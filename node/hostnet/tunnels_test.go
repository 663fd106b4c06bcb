package hostnet

import (
	"bytes"
	"testing"
)

func TestTrunkLearnsWhereGuestsAre(t *testing.T) {
	frame := func(destination, source byte) []byte {
		return []byte{destination, 0, 0, 0, 0, 1, source, 0, 0, 0, 0, 1}
	}
	const local, remote, broadcast = 2, 4, 0xff
	var bridge bytes.Buffer
	trunk := newTrunk(&bridge)
	b, c := trunk.connect("b"), trunk.connect("c")
	expect := func(step string, toB, toC int) {
		t.Helper()
		if len(b) != toB || len(c) != toC {
			t.Fatalf("%s: b has %d frames and c has %d, want %d and %d", step, len(b), len(c), toB, toC)
		}
	}
	trunk.forward(frame(remote, local))
	expect("an unknown destination", 1, 1)
	trunk.receive("c", frame(broadcast, remote))
	expect("a frame from a tunnel", 1, 1) // passing it on would loop in a full mesh
	if !bytes.Equal(bridge.Bytes(), frame(broadcast, remote)) {
		t.Errorf("the bridge got %x", bridge.Bytes())
	}
	trunk.forward(frame(remote, local))
	expect("a learned destination", 1, 2)
	trunk.disconnect("c")
	trunk.forward(frame(remote, local))
	expect("after a failover from c", 2, 2)
}
