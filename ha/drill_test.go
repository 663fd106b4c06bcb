package ha

import (
	"testing"
)

func TestDrillWaitsForEveryLease(t *testing.T) {
	for name, test := range map[string]struct {
		mode    TiebreakerMode
		drilled map[NodeID]bool
		owner   NodeID
	}{
		"nobody renews":             {ModeWitness, map[NodeID]bool{nodeB: true, witness1: true}, nodeB},
		"the witness still renews":  {ModeWitness, map[NodeID]bool{nodeB: true}, nodeA},
		"a live host is not fenced": {ModeFence, map[NodeID]bool{nodeB: true}, nodeA},
	} {
		b := newHarness(t, test.mode)
		b.addProtectedGuest()
		b.drilled = test.drilled
		if b.run(DefaultLeaseTiming().Lease); b.disk[nodeB]["web"].Owner != nodeA {
			t.Errorf("%s: the guest was taken over during its lease", name)
		}
		b.run(20 * second)
		if b.disk[nodeA]["web"].Owner != test.owner || b.disk[nodeB]["web"].Owner != test.owner || b.down[nodeA] {
			t.Errorf("%s: want the owner %s:\n%s", name, test.owner, &b.log)
		}
	}
}
