package checkpoint

import (
	"context"
	"errors"
)

// The first checkpoint of a large guest can take minutes. Its disks are in sync by then, so a peer that
// has no older checkpoint could already boot the guest, as with protection restart. Such a replica is
// called bootable.

// markBootable lets the peer fail over by booting the guest, if the configuration allows that. The caller must
// then run the returned function, which watches the mirrors in place of the checkpoints until the first is committed.
func (p *Protector) markBootable(ctx context.Context) (watch func() error, _ error) {
	if p.config.MarkReplicaBootable == nil {
		return nil, nil
	}
	if err := p.checkMirrors(ctx); err != nil { // the boot files may have taken long since the end of the resync
		return nil, err
	}
	if marked, err := p.config.MarkReplicaBootable(ctx); !marked || err != nil {
		return nil, err
	}
	ctx, p.endBootable = context.WithCancel(ctx)
	return func() error {
		if err := p.watchMirrors(ctx); !errors.Is(err, context.Canceled) {
			return err
		}
		return nil
	}, nil
}

// beforeCommit outdates a bootable replica again if the guest needs output buffering. That starts only after the
// first checkpoint, so a failover to that checkpoint would undo writes that the guest has confirmed to clients.
func (p *Protector) beforeCommit(ctx context.Context) error {
	if p.endBootable == nil || p.budget().Latency == 0 {
		return nil
	}
	return p.config.MarkReplicaOutdated(ctx)
}

func (p *Protector) stopBootableWatch() {
	if p.endBootable != nil {
		p.endBootable()
		p.endBootable = nil
	}
}
