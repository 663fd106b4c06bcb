package replication

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// failingEligibility cannot mark the replica outdated.
type failingEligibility struct {
	*failoverEligibility
	err error
}

func (e failingEligibility) outdateUnlessHeld(context.Context) error { return e.err }

// TestMirrorsOfALostGuestRaiseNoAlarm checks that only mirrors that stay are reported. Those of a lost guest end with its QEMU.
func TestMirrorsOfALostGuestRaiseNoAlarm(t *testing.T) {
	cases := map[string]struct {
		err  error
		want []string
	}{
		"the guest is lost": {err: fmt.Errorf("mark the replica outdated: %w", state.ErrNotOwned)},
		"another failure":   {err: errDisk, want: []string{"web/mirror-stays"}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			s := newTestPrimary(t)
			s.guest.SetProtector(new(checkpoint.Protector))
			s.protectorKeeper.eligibility = failingEligibility{err: c.err}

			err := s.protectorKeeper.stopMirror(t.Context())
			if !errors.Is(err, c.err) {
				t.Errorf("stopMirror returned %v, want %v", err, c.err)
			}
			s.test.EventFixture.WantAlarmsAndNotifications(t, name, nil, c.want)
		})
	}
}
