package replication

import (
	"testing"
	"time"
)

func TestCheckpointAgeIgnoresClockSkew(t *testing.T) {
	const second = int64(time.Second)
	owner := time.Unix(1_800_000_000, 0)
	stamp := owner.UnixNano()
	var s ageEstimator
	s.observe(stamp, 100*second)
	if age := s.age(stamp, 105*second, owner.Add(time.Minute)); age != time.Minute {
		t.Errorf("a checkpoint from before the agent's start is %v old by the wall clock, want 1m", age)
	}
	s.observe(stamp+10*second, 110*second)
	s.observe(stamp+11*second, 115*second) // this checkpoint's transfer took 4 s
	if age := s.age(stamp+11*second, 118*second, owner.Add(time.Hour)); age != 7*time.Second {
		t.Errorf("on a host that is an hour ahead the checkpoint is %v old, want 7s", age)
	}
}
