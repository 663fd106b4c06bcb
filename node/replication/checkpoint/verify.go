package checkpoint

import (
	"context"
	"fmt"

	"vmctl/node/replication/mirror"
)

// VerifyDisks compares the guest's disks with the replica, which must be in sync; see
// mirror.Replicator.Verify. It does nothing for a guest without disks.
func (p *Protector) VerifyDisks(ctx context.Context, progress func(mirror.VerifyResult)) (mirror.VerifyResult, error) {
	if p.replicator == nil {
		return mirror.VerifyResult{}, nil
	}
	v, err := p.replicator.Verify(ctx, progress)
	if err != nil {
		return v, fmt.Errorf("compare the disks: %w", err)
	}
	return v, nil
}

// ResyncDifferences returns how many bytes the resync on the current link has sent, and the first
// ranges that differed.
func (p *Protector) ResyncDifferences() (sentBytes int64, differences []mirror.DiskRange) {
	if p.replicator == nil {
		return 0, nil
	}
	return p.replicator.State().Sent, p.replicator.ResyncedRanges()
}
