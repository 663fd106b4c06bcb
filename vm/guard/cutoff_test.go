package guard

import (
	"testing"
	"time"

	"vmctl/vm/boottime"
)

func TestCutoffFollowsTheLease(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	m, err := b.attach().DupCutoffMap(t.Context())
	if m == nil {
		t.Fatalf("the guard has no map: %v", err)
	}
	defer m.Close()
	later := boottime.NowNS() + int64(time.Hour)
	for _, step := range [][2]int64{{later, later + backstopDelay}, {later - 1, later + backstopDelay}, {NoLeaseDeadline, NoLeaseDeadline}} {
		b.renew(step[0])
		var cutoff int64
		if err := m.Lookup(uint32(0), &cutoff); err != nil || cutoff != step[1] {
			t.Errorf("after a renewal until %d, the cutoff is %d (%v), want %d", step[0], cutoff, err, step[1])
		}
	}
	b.renew(later)
	_ = b.client.Kill(t.Context())
	b.waitForExit()
	if err := m.Lookup(uint32(0), &later); later != NoLeaseDeadline {
		t.Errorf("the guest has left the cutoff %d on its taps (%v)", later, err)
	}
}
