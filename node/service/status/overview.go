package status

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/api/health"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
)

// Overview implements api.StatusReporter.
func (s *Service) Overview(ctx context.Context) (api.Status, error) {
	if peerapi.IsFromPeer(ctx) { // a node that asks for itself wants only this node's facts
		return s.Status(ctx)
	}

	var alarms []api.NodeAlarms
	var asking sync.WaitGroup
	asking.Go(func() { alarms = s.Standing(ctx, false) })
	status, err := s.Status(ctx)
	now := time.Now()
	asking.Wait()
	if err != nil {
		return status, err
	}

	var failovers []api.Failover
	since, needed := health.FailoversNeededSince(status, now)
	if needed {
		failovers, err = s.Failovers(ctx, since)
		if err != nil { // a damaged event log must not hide an outage
			s.Log.Debug("cannot tell which guests have failed over", "error", err)
		}
	}
	return health.Site(status, alarms, failovers, now), nil
}

// DescribeSite implements events.SiteDescriber.
func (s *Service) DescribeSite(ctx context.Context) string {
	status, err := s.Overview(ctx)
	if err != nil || ctx.Err() != nil {
		return ""
	}

	var text strings.Builder
	for _, incident := range status.Incidents {
		text.WriteString(health.IncidentText(incident, 0) + "\n")
	}
	text.WriteString("Status: " + status.Summary + ".")
	return text.String()
}

// withHealth adds the fields that follow from the rest of a guest's description.
func (s *Viewer) withHealth(ctx context.Context, g *guest.Guest, v api.VM) api.VM {
	isDestination := func(node string) bool { return node != v.Owner && s.Peers.DescribeAbsence(node) == "" }
	isSelfDestination := v.Owner != s.Node && !s.Self.InMaintenance()

	v.StopTimeoutSeconds = g.Spec().StopTimeout().Seconds()
	around := health.Surroundings{
		HasDestination: isSelfDestination || slices.ContainsFunc(s.Peers.Reachable(), isDestination),
		CanTakeOver:    v.Promote == nil && s.canTakeOver(ctx, g),
		IsAtOtherSite:  v.PID == 0 && isAtOtherSite(g),
	}
	if attached := g.Spec().Attachments; len(attached) > 0 {
		around.AttachedDisk = attached[0].Name
	}
	return health.Guest(v, around)
}

func isAtOtherSite(g *guest.Guest) bool {
	err := g.Gate.CheckHeld()
	return err != nil && api.AsError(err).Code == api.Unsafe
}

// canTakeOver reports whether a command would move a stopped guest from its lost owner to its replica. A node outside the
// pair does not know whether that replica is current, and relies on adoptPartnersAdvice.
func (s *Viewer) canTakeOver(ctx context.Context, g *guest.Guest) bool {
	node := g.Takeover.TakeoverNode(ctx)
	if node != s.Node {
		return node != ""
	}
	return g.Takeover.IsPossibleHere(ctx)
}
