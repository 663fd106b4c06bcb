package service

import (
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/vote"
	"vmctl/vm"
)

// FailoverPredictor predicts what happens to each guest if a node or the witness is lost. It
// implements api.FailoverPredictor.
type FailoverPredictor struct{ Commands *GuestCommands }

// Without predicts what happens to each guest if the named node or witness fails. If localOnly is
// set, it does not ask the peer.
func (o FailoverPredictor) Without(ctx context.Context, failedMember string, localOnly bool) ([]api.FailoverPrediction, error) {
	c := o.Commands
	if component, node, ok := strings.Cut(failedMember, ":"); ok {
		return o.withoutComponent(ctx, component, node)
	}
	status, err := c.Status(ctx)
	if err != nil {
		return nil, err
	}
	self, peer := failedMember == c.Node, slices.Contains(c.Members.Peers(), failedMember)
	if !self && !peer && (status.Cluster == nil || status.Cluster.Witness == nil || failedMember != "witness" && failedMember != status.Cluster.Witness.Name) {
		return nil, api.Errorf(api.NotFound, "%q is neither a node nor the witness of this cluster", failedMember).WithHint("See `vmctl cluster status`.")
	}
	list := []api.FailoverPrediction{}
	for _, node := range c.ReachablePeers() {
		if localOnly || node == failedMember {
			continue
		}
		peerCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		theirs, err := api.WhatIf(peerCtx, c.PeerClient(node), failedMember)
		if cancel(); err != nil {
			return nil, api.Errorf(api.Unreachable, "ask node %s, which would decide: %v", node, err)
		}
		list = append(list, theirs...)
	}
	decided, err := c.Core.PredictLoss(ctx, func(partner string, thirdVote ha.NodeID) (partnerLost, voteLost bool) {
		voter, _ := vote.Voter(thirdVote)
		_, isNode := c.Members.Member(voter)
		return partner == failedMember, voter == failedMember || !peer && !isNode
	})
	if err != nil {
		return nil, err
	}
	for _, v := range status.VMs {
		i := slices.IndexFunc(decided, func(d ha.VoterLossPrediction) bool { return string(d.Guest) == v.UUID })
		switch {
		case i < 0 || slices.ContainsFunc(list, func(o api.FailoverPrediction) bool { return o.VM == v.Name }):
		case self:
			list = append(list, api.FailoverPrediction{VM: v.Name, Fate: string(ha.StaysDown), Node: c.Node, Reason: "no other node is reachable for a failover"})
		default:
			list = append(list, o.predict(ctx, v, decided[i], status))
		}
	}
	slices.SortFunc(list, func(a, b api.FailoverPrediction) int { return strings.Compare(a.VM, b.VM) })
	return list, nil
}

// predict returns what would happen to guest v after the failure. decided says only whether the
// guest would fail over. predict adds whether it would resume, boot or stay down, and how soon.
func (o FailoverPredictor) predict(ctx context.Context, v api.VM, decided ha.VoterLossPrediction, status api.Status) api.FailoverPrediction {
	c := o.Commands
	out := api.FailoverPrediction{VM: v.Name, Fate: string(decided.Outcome), Node: c.Node, Reason: c.Members.ReplaceWitnessIDsWithNames(decided.Reason)}
	g := c.Guests.Get(v.UUID)
	if decided.Outcome != ha.FailsOver || g == nil || status.Cluster == nil {
		return out
	}
	switch action := g.Spec().Recovery.Action; {
	case action == vm.RecoverLeaveStopped:
		out.Fate, out.Reason = string(ha.StaysDown), "its recovery action is leave"
	case g.State().MissingHostPrerequisites() != "":
		out.Fate, out.Reason = string(ha.StaysDown), g.State().MissingHostPrerequisites()
	case g.State().Record().BorrowsCheckpoints():
		out.Fate, out.Seconds, out.Reason = "boots", status.Cluster.TakeoverSeconds, out.Reason+"; "+migrationNote(g)
	case action == vm.RecoverRestart || !v.Protection.Resumes() || v.Replica != nil && v.Replica.Trial != nil && v.Replica.Trial.State == api.TrialRefused || lacksCheckpoint(ctx, g):
		out.Fate, out.Seconds = "boots", status.Cluster.TakeoverSeconds
	default:
		out.Fate, out.Seconds = "resumes", status.Cluster.TakeoverSeconds
	}
	if fencing := describeStorageFencing(g, v.Owner); fencing != "" && out.Fate != string(ha.StaysDown) {
		out.Fate, out.Reason = "boots", out.Reason+"; "+fencing
	}
	if local, _ := c.Uplinks.States(); local.FirstLost(g.Spec().Bridges()) != "" {
		bridge := local.FirstLost(g.Spec().Bridges())
		out.Reason += "; but it would be unreachable, because " + hostnet.UplinkText(bridge, local[bridge])
	}
	if _, fits := c.AdmissionInput().GuestsFitIfPeerFails(c.Node); fits != nil && !*fits {
		out.Reason += "; but not all guests fit into " + c.Node
	}
	return out
}

// lacksCheckpoint reports whether this node's replica of a guest has only its disks.
func lacksCheckpoint(ctx context.Context, g *guest.Guest) bool {
	replica := g.State().Replica()
	if replica == nil {
		return false
	}
	status, err := replica.Status(ctx)
	return err == nil && !status.Resumable
}
