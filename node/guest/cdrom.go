package guest

import (
	"context"
	"fmt"

	"vmctl/node/state"
	"vmctl/vm"
)

// InsertCDs changes the guest's CDs to those of spec, a new spec that the caller stores afterwards.
// Each image is copied to the peer before it is inserted, so that the peer has it in a failover.
// The caller must hold the operation lock.
func (g *Guest) InsertCDs(ctx context.Context, spec vm.Spec) error {
	st := g.State()
	for i, d := range spec.CDROMs {
		if old := st.Record().Spec.CDROMs; i < len(old) && old[i] == d {
			continue
		}
		if err := vm.CopyISOTo(ctx, g.Layout.BootFilesDir(), d); err != nil {
			return err
		}
		m, err := g.WaitForStart(ctx)
		if err != nil {
			return err
		}
		if st.Protector() != nil {
			if err := g.Primary.SendBootFiles(ctx, spec); err != nil && (g.State().ReplicationPhase() == state.Synced || g.State().IsReplicaInSyncConfirmed()) { // a peer that is not in sync gets the images when replication reconnects
				return fmt.Errorf("copy the CD to %s: %w", g.DescribePartner(), err)
			}
		}
		if m != nil {
			if err := (vm.FirmwareTPMAndCDROMs{Machine: m.Machine}).ChangeCD(ctx, i, d); err != nil {
				return err
			}
		}
	}
	return vm.RemoveUnusedISOs(g.Layout.BootFilesDir(), spec.CDROMs)
}
