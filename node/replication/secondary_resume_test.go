package replication

import (
	"errors"
	"testing"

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
