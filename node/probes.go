package node

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/task"
)

// probeTargetsInterval is how often the nodes to probe are determined without a change of a guest record.
const probeTargetsInterval = time.Second

// updateProbeTargets makes probeKernels determine the nodes to probe. It never blocks.
func (n *Node) updateProbeTargets() {
	select {
	case n.probeTargetsChanged <- struct{}{}:
	default:
	}
}

// probeKernels probes each node with which this node shares a guest with protection ft, until ctx is done.
func (n *Node) probeKernels(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) { task.Every(ctx, probeTargetsInterval, n.updateProbeTargets) })()
	partners := func() []string { return slices.Collect(maps.Keys(n.guests.FTGuestsByPartner())) }
	task.ForEachOn(ctx, func() <-chan struct{} { return n.probeTargetsChanged }, partners, func(ctx context.Context, partner string) {
		cluster.KernelProber{
			Addrs: func() []netip.AddrPort {
				if info, _ := n.exchange.PeerInfo(partner); !info.AnswersProbes { // an older agent would log each probe
					return nil
				}
				return n.members.ProbeAddrs(partner)
			},
			OnSilence: func(silence time.Duration) {
				n.onKernelSilence(partner, silence, n.guests.FTGuestsByPartner()[partner])
			},
			OnAnswering: func(answers bool) { n.members.SetAnswersProbes(partner, answers) },
		}.Run(ctx)
	})
}

// onKernelSilence passes a partner's silence on to the guests that it shares with this node, and to the lease core.
func (n *Node) onKernelSilence(partner string, silence time.Duration, guests []*guest.Guest) {
	reported := silence
	for _, g := range guests {
		if silence > 0 && !g.Secondary.PrepareFastClaim() {
			reported = ha.KernelSilenceReport // too short for a claim
		}
		if silence >= ha.FastFailoverSilence {
			g.Primary.OnPeerKernelSilent()
		}
	}
	n.core.ReportKernelSilence(ha.NodeID(partner), reported)
}
