package e2e

import (
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// waitForStandby waits until both the owner and the peer's guard report a ready standby.
func (b *testbed) waitForStandby(owner, peer *lab.Host) {
	b.t.Helper()
	_, err := owner.WaitForGuestState(b.t.Context(), 20*time.Second, func(v api.VM) error {
		if err := lab.StandbyQEMUReady(v); err != nil {
			return err
		}
		if !peer.HasStandbyQEMU(b.t.Context(), b.vm.UUID) {
			return fmt.Errorf("%s has no standby", peer.Name)
		}
		return nil
	})
	b.must(err)
}
