package replication

import (
	"errors"
	"testing"

	"vmctl/ha"
	"vmctl/node/run"
	"vmctl/snapshot/replica"
)

// TestNoLeaseIsNoFailure: a takeover whose lease has run out is not counted against the
// guest, and starts no QEMU for nothing.
func TestNoLeaseIsNoFailure(t *testing.T) {
	s := keeper(t, "b")
	s.guest.TakeOver(ha.TakeOver{Epoch: 2, Deadline: 1})
	if _, err := s.byNewMachine(t.Context(), 2, replica.Checkpoint{}, nil); !errors.Is(err, run.ErrUnleased) {
		t.Error(err)
	}
}
