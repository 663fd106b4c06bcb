package replication

import (
	"errors"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
)

// TestResumeWithExpiredLease checks that a failover with an expired lease starts no QEMU and
// returns ErrNoLease, which does not count as a failure of the guest.
func TestResumeWithExpiredLease(t *testing.T) {
	s := newTestSecondary(t, "b")
	s.guest.TakeOver(ha.TakeOver{Epoch: 2, Deadline: 1})
	if _, err := s.resumeInNewQEMU(t.Context(), 2, replica.Checkpoint{}, nil); !errors.Is(err, run.ErrNoLease) {
		t.Error(err)
	}
}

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
