package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// WithCheckpoints returns a second Protector for a guest of which p replicates only the disks. It takes checkpoints
// beside p's mirrors and link, so the replica stays in sync when checkpoints begin and end. config is p's configuration
// with the guest's memory added. The second Protector must be closed before p's mirrors are stopped.
func (p *Protector) WithCheckpoints(config ProtectorConfig) (*Protector, error) {
	disks := config.Disks
	config.Disks, config.MarkReplicaBootable = nil, nil
	second, err := NewProtector(config)
	if err != nil {
		return nil, fmt.Errorf("add checkpoints: %w", err)
	}
	second.config.Disks, second.replicator, second.activity, second.diskOwner = disks, p.replicator, p.activity, p
	return second, nil
}

// ReplicateCheckpoints is ReplicateOverLink for a Protector from WithCheckpoints.
func (p *Protector) ReplicateCheckpoints(ctx context.Context, dial DialFunc, interval func() time.Duration) error {
	err := p.ReplicateOverLink(ctx, nil, dial, interval)
	if errors.Is(err, ErrSwitchedOver) {
		p.diskOwner.quiesced.Store(true)
	}
	return err
}
