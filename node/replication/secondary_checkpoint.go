package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm"
)

// CheckpointViewOptions are the options of OpenCheckpointView.
type CheckpointViewOptions struct {
	checkpoint.PointInTimeViewOptions
	NotOlderThan time.Time // a checkpoint taken before this time, by the owner's clock, is an error
}

// OpenCheckpointView returns a read-only view of the replica's last checkpoint, and the spec that
// matches it. Replication continues while the view is open. The caller must close the view.
func (s *Secondary) OpenCheckpointView(ctx context.Context, opts CheckpointViewOptions) (view checkpoint.ReplicaPointInTimeView, spec vm.Spec, err error) {
	now := s.guest.State()
	if now.Replica() == nil || now.IsOwner() || now.LocalState().Prepared != now.Epoch() {
		return view, spec, errNoReplica
	}
	if view, err = now.Replica().OpenPointInTimeView(ctx, opts.PointInTimeViewOptions); err != nil {
		return view, spec, err
	}
	spec = s.guest.Spec()
	switch at := time.Unix(0, view.Time); {
	case view.Epoch != now.Epoch() || at.Before(opts.NotOlderThan):
		err = fmt.Errorf("the replica is behind: its last checkpoint is from %s", at.Format(time.DateTime))
	case !bytes.Equal(view.SpecHash, records.HardwareHash(spec)):
		err = errors.New("the hardware of the guest has just changed")
	}
	if err != nil {
		err = errors.Join(err, view.Close())
	}
	return view, spec, err
}
