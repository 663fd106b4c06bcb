package guest

import (
	"context"
	"fmt"

	"vmctl/node/state"
	"vmctl/vm"
)

// LoadCDs inserts the CD images of a spec that is about to be stored. The images are copied to the
// peer first, so that it has them in a failover. The caller must hold OpLock.
func (g *Guest) LoadCDs(ctx context.Context, spec vm.Spec) error {
	now := g.Now()
	for i, d := range spec.CDROMs {
		if was := now.Record.Spec.CDROMs; i < len(was) && was[i] == d {
			continue
		}
		if err := d.Bring(ctx, g.Layout.Boot()); err != nil {
			return err
		}
		m, err := g.Risen(ctx)
		if err != nil {
			return err
		}
		if now.Protector != nil {
			if err := g.Protect.SendBoot(ctx, spec); err != nil && g.Now().Phase == state.Synced { // otherwise they are sent when replication reconnects
				return fmt.Errorf("copy the CD to the other node: %w", err)
			}
		}
		if m != nil {
			if err := (vm.Board{Machine: m.Machine}).LoadCD(ctx, i, d); err != nil {
				return err
			}
		}
	}
	return vm.CdromSweep(g.Layout.Boot(), spec.CDROMs)
}
