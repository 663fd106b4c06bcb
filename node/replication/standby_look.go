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

// Looking says which checkpoint of a guest will do.
type Looking struct {
	checkpoint.Looking
	After time.Time // by the owner's clock: an older one will not do
}

// Look gives another node's guest as its replica here had it at the last checkpoint, and the
// hardware that belongs to it. Checkpoints go on meanwhile. Whoever has it closes it.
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
