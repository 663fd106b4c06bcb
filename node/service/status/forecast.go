package status

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/membership"
	"vmctl/node/service/storage"
	"vmctl/node/service/uplinks"
	"vmctl/node/vote"
	"vmctl/vm/specs"
)

// Forecaster predicts what happens to each guest if a node, one of its components or the witness is lost. It asks the
// lease cores that would survive. It implements api.FailoverPredictor.
type Forecaster struct {
	service.Base
	core     *lease.Driver
	capacity *capacity.Service
	reporter *membership.Reporter
	uplinks  *uplinks.Advisor
	viewer   *Viewer
	status   *Service
}

// NewForecaster returns a Forecaster.
func NewForecaster(base service.Base, core *lease.Driver, capacity *capacity.Service, reporter *membership.Reporter,
	uplinks *uplinks.Advisor, viewer *Viewer, status *Service,
) *Forecaster {
	return &Forecaster{Base: base, core: core, capacity: capacity, reporter: reporter, uplinks: uplinks, viewer: viewer, status: status}
}

// Without predicts what happens to each guest if the named node or witness fails. If localOnly is
// set, it does not ask the other nodes.
func (f *Forecaster) Without(ctx context.Context, failedMember string, localOnly bool) ([]api.FailoverPrediction, error) {
	if component, node, ok := strings.Cut(failedMember, ":"); ok {
		return f.withoutComponent(ctx, component, node)
	}
	status, err := f.status.Status(ctx)
	if err != nil {
		return nil, err
	}
	self, peer := failedMember == f.Node, slices.Contains(f.Peers.Names(), failedMember)
	isWitness := status.Cluster != nil && status.Cluster.Witness != nil && (failedMember == "witness" || failedMember == status.Cluster.Witness.Name)
	if !self && !peer && !isWitness {
		return nil, api.Errorf(api.NotFound, "%q is neither a node nor the witness of this cluster", failedMember).WithHint("See `vmctl cluster status`.")
	}
	list := []api.FailoverPrediction{}
	for _, node := range f.Peers.Reachable() {
		if localOnly || node == failedMember {
			continue
		}
		peerCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		theirs, err := api.WhatIf(peerCtx, peerapi.Client(f.Peers, node), failedMember)
		if cancel(); err != nil {
			return nil, api.Errorf(api.Unreachable, "ask node %s, which would decide: %v", node, err)
		}
		list = append(list, theirs...)
	}
	decided, err := f.core.PredictLoss(ctx, func(partner string, thirdVote ha.NodeID) (partnerLost, voteLost bool) {
		voter, _ := vote.Voter(thirdVote)
		isNode := f.Peers.IsMember(voter)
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
			list = append(list, api.FailoverPrediction{
				VM: v.Name, Fate: string(ha.StaysDown), Node: f.Node, Reason: "no other node is reachable for a failover",
			})
		default:
			list = append(list, f.predict(ctx, v, decided[i], status))
		}
	}
	slices.SortFunc(list, func(a, b api.FailoverPrediction) int { return strings.Compare(a.VM, b.VM) })
	return list, nil
}

// predict returns what would happen to guest v after the failure. decided says only whether the
// guest would fail over. predict adds whether it would resume, boot or stay down, and how soon.
func (f *Forecaster) predict(ctx context.Context, v api.VM, decided ha.VoterLossPrediction, status api.Status) api.FailoverPrediction {
	out := api.FailoverPrediction{VM: v.Name, Fate: string(decided.Outcome), Node: f.Node, Reason: f.Peers.WithVoterNames(decided.Reason)}
	g := f.Guests.Get(v.UUID)
	if decided.Outcome != ha.FailsOver || g == nil || status.Cluster == nil {
		return out
	}
	isRefused := v.Replica != nil && v.Replica.Trial != nil && v.Replica.Trial.State == api.TrialRefused
	switch action := g.Spec().Recovery.Action; {
	case action == specs.RecoverLeaveStopped:
		out.Fate, out.Reason = string(ha.StaysDown), "its recovery action is leave"
	case g.State().MissingHostPrerequisites() != "":
		out.Fate, out.Reason = string(ha.StaysDown), g.State().MissingHostPrerequisites()
	case g.State().Record().BorrowsCheckpoints():
		out.Fate, out.Seconds, out.Reason = "boots", status.Cluster.TakeoverSeconds, out.Reason+"; "+migrationNote(g)
	case action == specs.RecoverRestart || !v.Protection.Resumes() || isRefused || lacksCheckpoint(ctx, g):
		out.Fate, out.Seconds = "boots", status.Cluster.TakeoverSeconds
	default:
		out.Fate, out.Seconds = "resumes", status.Cluster.TakeoverSeconds
	}
	if fencing := storage.DescribeStorageFencing(g, v.Owner); fencing != "" && out.Fate != string(ha.StaysDown) {
		out.Fate, out.Reason = "boots", out.Reason+"; "+fencing
	}
	if local := f.uplinks.Local(); local.FirstLost(g.Spec().Bridges()) != "" {
		bridge := local.FirstLost(g.Spec().Bridges())
		out.Reason += "; but it would be unreachable, because " + hostnet.UplinkText(bridge, local[bridge])
	}
	if _, fits := f.capacity.Input().GuestsFitIfPeerFails(f.Node); fits != nil && !*fits {
		out.Reason += "; but not all guests fit into " + f.Node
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

// withoutComponent predicts what happens to the guests of a node if one of its components fails. The
// node itself is asked, because it would decide.
func (f *Forecaster) withoutComponent(ctx context.Context, component, node string) ([]api.FailoverPrediction, error) {
	predict, known := map[string]func(*guest.Guest, api.VM) (fate, reason string){
		api.FailureUplink: f.withoutUplink, api.FailureDisk: f.withoutDisk, api.FailureLink: f.withoutReplicationLink,
	}[component]
	switch {
	case !known:
		return nil, api.Errorf(api.Usage, "unknown failure %q: use %s, %s, %s or %s",
			component, api.FailurePower, api.FailureUplink, api.FailureDisk, api.FailureLink)
	case node != f.Node && !slices.Contains(f.Peers.Names(), node):
		return nil, api.Errorf(api.NotFound, "%q is not a node of this cluster", node).WithHint("See `vmctl cluster status`.")
	case node != f.Node:
		peerCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		list, err := api.WhatIfComponent(peerCtx, peerapi.Client(f.Peers, node), node, component)
		if err != nil {
			return nil, api.Errorf(api.Unreachable, "ask node %s, which would decide: %v", node, err)
		}
		return list, nil
	}
	list := []api.FailoverPrediction{}
	for _, g := range f.Guests.List() {
		if !g.ShouldRun() {
			continue
		}
		out := api.FailoverPrediction{VM: g.Name(), Node: f.Node, Fate: string(ha.KeepsRunning), Reason: "it runs on " + g.OwnerName()}
		switch {
		case g.IsOwner():
			out.Fate, out.Reason = predict(g, f.viewer.View(ctx, g))
		case g.Spec().Protection.Level == specs.ProtectNone || g.State().IsUnseated():
		case component == api.FailureLink:
			_, out.Reason = f.withoutReplicationLink(g, api.VM{})
		case component == api.FailureDisk || len(g.Spec().Bridges()) > 0:
			out.Reason += ", but would not be protected"
		}
		list = append(list, out)
	}
	return list, nil
}

func (f *Forecaster) withoutUplink(g *guest.Guest, v api.VM) (fate, reason string) {
	bridges := g.Spec().Bridges()
	if len(bridges) == 0 {
		return string(ha.KeepsRunning), "it has no NIC on a bridge"
	}
	if blocker := f.uplinks.EvacuationBlocker(g); blocker != "" {
		return api.FateUnreachable, "it would not migrate, because " + blocker
	}
	partner := f.Peers.PartnerOf(g.ID)
	remaining := slices.DeleteFunc(f.Peers.Paths(partner), func(p cluster.PathStatus) bool { return !p.Up || slices.Contains(bridges, p.Interface) })
	migration := fmt.Sprintf("its live migration to %s would start after %v", partner, scheduler.UplinkLossDelay)
	sameBridge := "this node reaches node " + partner + " only through the same bridge"
	switch {
	case cluster.ReplicationPath(remaining) >= 0 && g.Spec().HasSharedDisks():
		return api.FateMigrates, fmt.Sprintf("%s; if its shared storage is behind the same uplink, see `--failure %s` instead", migration, api.FailureDisk)
	case cluster.ReplicationPath(remaining) >= 0:
		return api.FateMigrates, migration
	case len(remaining) > 0:
		return api.FateUnreachable, "it could not migrate, because the remaining paths to node " + partner + " are reserved for heartbeats"
	case v.Protection.Level == specs.ProtectNone:
		return api.FateUnreachable, "it could not migrate, because " + sameBridge
	}
	return api.FateIsolated, fmt.Sprintf("%s; if that goes for the third vote too, the guest fails over as in `vmctl ha what-if %s`", sameBridge, f.Node)
}

func (f *Forecaster) withoutDisk(g *guest.Guest, v api.VM) (fate, reason string) {
	partner := f.Peers.PartnerOf(g.ID)
	switch covered := v.Covered(); {
	case len(g.Spec().Disks) == 0:
		return string(ha.KeepsRunning), "it has no disk"
	case v.Protection.Level == specs.ProtectNone:
		return api.FatePauses, "it is not protected"
	case covered == specs.ProtectNone:
		return api.FatePauses, "it " + unprotectedReason(v, "")
	case g.Spec().Recovery.Action == specs.RecoverLeaveStopped:
		return string(ha.StaysDown), "its recovery action is leave"
	case g.Spec().HasSharedDisks():
		return "boots", fmt.Sprintf("it would restart on %s if that node still has the shared storage, and otherwise pause until the storage is back; %s",
			partner, storage.DescribeStorageFencing(g, v.Owner))
	case covered == specs.ProtectRestart || g.Spec().Recovery.Action == specs.RecoverRestart:
		return "boots", "it would fail over to its replica on " + partner
	}
	return "resumes", "it would fail over to its last checkpoint on " + partner
}

// withoutReplicationLink predicts the failure of the path that replication uses now.
func (f *Forecaster) withoutReplicationLink(g *guest.Guest, _ api.VM) (fate, reason string) {
	paths := f.Peers.Paths(f.Peers.PartnerOf(g.ID))
	if i := cluster.ReplicationPath(paths); i >= 0 {
		paths = slices.Delete(paths, i, i+1)
	}
	fate = string(ha.KeepsRunning)
	switch i := cluster.ReplicationPath(paths); {
	case g.Spec().Protection.Level == specs.ProtectNone:
		return fate, "it is not protected, so it needs no link"
	case i >= 0:
		return fate, "replication would continue at " + paths[i].Addr + " after a short resync"
	case slices.ContainsFunc(paths, func(p cluster.PathStatus) bool { return p.Up }):
		return fate, "it would not be protected, because the remaining paths are reserved for heartbeats"
	}
	switch f.tiebreakerMode() {
	case ha.ModeFence:
		return api.FateIsolated, "there is no second path, so one node would fence the other and run all guests"
	case ha.ModePreferredNode:
		return api.FateIsolated, "there is no second path, so the preferred node would run all guests"
	}
	return fate, "it would not be protected, because there is no second path"
}

func (f *Forecaster) tiebreakerMode() ha.TiebreakerMode {
	view, _ := f.reporter.Cluster(context.Background())
	return ha.TiebreakerMode(view.Mode)
}
