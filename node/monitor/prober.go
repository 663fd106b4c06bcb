package monitor

import (
	"context"
	"maps"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/service"
	"vmctl/node/task"
)

// Prober measures the silence of the partners' kernels, for fast failover.
type Prober struct {
	service.Base
	core *lease.Driver

	targetsChanged chan struct{} // capacity 1
}

// NewProber returns a Prober, which is idle until Run.
func NewProber(base service.Base, core *lease.Driver) *Prober {
	return &Prober{Base: base, core: core, targetsChanged: make(chan struct{}, 1)}
}

// probeTargetsInterval is how often the nodes to probe are determined without a change of a guest record.
const probeTargetsInterval = time.Second

// UpdateTargets makes Run determine the nodes to probe. It never blocks.
func (p *Prober) UpdateTargets() {
	select {
	case p.targetsChanged <- struct{}{}:
	default:
	}
}

// Run probes each node with which this node shares a guest with protection ft, until ctx is done.
func (p *Prober) Run(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, probeTargetsInterval, p.UpdateTargets) })()
	partners := func() []string { return slices.Collect(maps.Keys(p.Guests.FTGuestsByPartner())) }
	task.ForEachOn(ctx, func() <-chan struct{} { return p.targetsChanged }, partners, func(ctx context.Context, partner string) {
		p.Peers.KernelProber(partner, func(silence time.Duration) {
			p.onKernelSilence(partner, silence, p.Guests.FTGuestsByPartner()[partner])
		}).Run(ctx)
	})
}

// onKernelSilence passes a partner's silence on to the guests that it shares with this node, and to the lease core.
func (p *Prober) onKernelSilence(partner string, silence time.Duration, guests []*guest.Guest) {
	reported := silence
	for _, g := range guests {
		if silence > 0 && !g.Secondary.PrepareFastClaim() {
			reported = ha.KernelSilenceReport // too short for a claim
		}
		if silence >= ha.FastFailoverSilence {
			g.Primary.OnPeerKernelSilent()
		}
	}
	p.core.ReportKernelSilence(ha.NodeID(partner), reported)
}
