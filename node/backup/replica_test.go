package backup

import (
	"errors"
	"testing"

	"vmctl/node/api"
	"vmctl/node/lease/leasetest"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

// TestReplicaBackupEligibility checks that a guest that can resume on the peer is backed up from
// its replica. This includes ft guests, whose output would be buffered during a local snapshot.
func TestReplicaBackupEligibility(t *testing.T) {
	b := newFixture(t)
	b.Commands.Core = leasetest.NewDriver(b.Commands.DB) // a lease core that has never heard from the peer
	for level, notApplicable := range map[string]bool{vm.ProtectRestart: true, vm.ProtectFT: false} {
		g := b.Commands.Guests.NewGuest(vm.Spec{Name: "web", UUID: "web", Protection: vm.Protection{Level: level}})
		statetest.SetState(g, func(s *statetest.StateFields) { s.Machine = &state.Machine{} })
		if err := b.checkReplicaUsable(g, api.BackupOptions{}); errors.Is(err, errReplicaNotApplicable) != notApplicable {
			t.Errorf("%s: %v", level, err)
		}
	}
}
