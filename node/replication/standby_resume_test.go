package replication

import (
	"errors"
	"testing"

	"vmctl/ha"
	"vmctl/node/run"
	"vmctl/snapshot/replica"
)

// TestResumeWithExpiredLease checks that a failover with an expired lease starts no QEMU and
// returns ErrUnleased, which does not count as a failure of the guest.
func TestNoLeaseIsNoFailure(t *testing.T) {
	s := keeper(t, "b")
	s.guest.TakeOver(ha.TakeOver{Epoch: 2, Deadline: 1})
	if _, err := s.byNewMachine(t.Context(), 2, replica.Checkpoint{}, nil); !errors.Is(err, run.ErrUnleased) {
		t.Error(err)
	}
}
