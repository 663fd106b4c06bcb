package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// CheckpointOptions are the options of OpenCheckpoint.
type Looking struct {
	checkpoint.Looking
	After time.Time // reject older checkpoints; by the owner's clock
}

// OpenCheckpoint returns a read-only view of the replica's last checkpoint, and the spec that
// matches it. Replication continues while the view is open. The caller must close the view.
func (s *StandbySide) Look(ctx context.Context, l Looking) (seen checkpoint.Seen, spec vm.Spec, err error) {
	now := s.guest.Now()
	if now.Replica == nil || now.Mine() || now.Place.Prepared != now.Epoch {
		return seen, spec, errNoReplica
	}
	if seen, err = now.Replica.Look(ctx, l.Looking); err != nil {
		return seen, spec, err
	}
	spec = s.guest.Spec()
	switch at := time.Unix(0, seen.Time); {
	case seen.Epoch != now.Epoch || at.Before(l.After):
		err = fmt.Errorf("the replica is behind: its last checkpoint is of %s", at.Format(time.DateTime))
	case !bytes.Equal(seen.Spec, records.Hardware(spec)):
		err = errors.New("the hardware of the guest has just changed")
	}
	if err != nil {
		err = errors.Join(err, seen.Close())
	}
	return seen, spec, err
}
