package topology

import (
	"context"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/lease"
)

func (t *grown) DescribeReplica(g *guest.Guest, replica *api.Replica) {
	replica.ThirdVote, replica.NoThirdVote = t.viewThirdVote(g)
	if node, seed := g.Primary.SeedProgress(); node != "" {
		replica.Seed = &api.ReplicaSeed{Node: node, Progress: seed.ResyncProgress(), RemainingSeconds: seed.ResyncTimeLeft(time.Now()).Seconds()}
	}
}

func (t *grown) DescribeLease(g *guest.Guest, core ha.LeaseCoreStatus, out *api.HAGuest) {
	now := g.State()
	out.Partner, out.ThirdVote = t.StandbyOf(now), t.Peers.WithVoterNames(string(core.Cluster.Witness))
	if now.IsUnseated() {
		out.Verdict, out.Reason = verdictElsewhere, reasonElsewhere
	}
}

func (t *grown) ExplainPlacement(ctx context.Context, g *guest.Guest, core ha.LeaseCoreStatus, why *api.FailoverExplanation) (err error) {
	if why.Placement = t.describePlacement(g, core); g.State().IsUnseated() {
		why.Verdict, why.Reason = verdictElsewhere, reasonElsewhere
	}
	rules{&t.Base}.explain(g, why)
	why.Seat, err = t.core.NewestSeat(ctx, g.ID)
	return err
}

// viewThirdVote returns the third vote of a guest that this node owns, and why it would not decide a failover now, or "".
func (t *grown) viewThirdVote(g *guest.Guest) (voter, problem string) {
	core, err := t.core.GuestStatus(context.Background(), g.ID)
	voter = t.Peers.WithVoterNames(string(core.Cluster.Witness))
	switch {
	case err != nil || len(core.Guests) == 0 || voter == "":
		return "", "its pair has no witness"
	case !lease.IsVoterReachable(core, core.WitnessLastSeen):
		return voter, "its witness " + voter + " does not answer"
	case core.Guests[0].Arbiter != core.Cluster.Witness:
		return voter, "its witness " + voter + " is not in force yet"
	}
	return voter, ""
}

// The verdict and the reason for a guest of another pair.
const (
	verdictElsewhere = "elsewhere"
	reasonElsewhere  = "this node neither owns the guest nor has its replica"
)

// describePlacement says which nodes have a guest of a grown cluster, and why.
func (t *grown) describePlacement(g *guest.Guest, core ha.LeaseCoreStatus) string {
	now := g.State()
	text := "node " + now.OwnerName() + " owns the guest"
	reason := ""
	if p := now.Record().Placement; p != nil && p.Reason != "" {
		reason = ". Reasons: " + p.Reason
	}
	if !g.HasConfiguredProtection() {
		return text + ", which has no replica while it is not protected" + reason
	}
	text += ", and node " + t.StandbyOf(now) + " has its replica"
	if core.Cluster.Witness != "" {
		text += "; the witness is " + t.Peers.WithVoterNames(string(core.Cluster.Witness))
	}
	return text + reason
}
