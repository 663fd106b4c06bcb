package guests

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/protocol"
	"vmctl/node/task"
)

const durableConversionInterval = 5 * time.Second

// ConvertToDurable makes this node's guests durable if they have protection resume from release 0.5.0, until ctx is done.
// It also restricts the NICs that were added beside that release.
// A migration of the database cannot do that: only the owner may change a record, and an upgrade drains each host first.
func (e *Editor) ConvertToDurable(ctx context.Context) {
	task.Every(ctx, durableConversionInterval, func() {
		for _, g := range e.Guests.List() {
			if g.State().Record().OwnProtection().LacksDurableSetting() && e.mayConvert(g) {
				e.convertToDurable(ctx, g)
			}
			if e.mayConvert(g) {
				e.restrictOpenNICs(ctx, g)
			}
		}
	})
}

// mayConvert waits for the last host's upgrade, because 0.5.0 forgets that a guest was decided not to be durable. It also
// waits for the partner, whose replica would be outdated if it missed the change.
func (e *Editor) mayConvert(g *guest.Guest) bool {
	isBusy := g.Activity().Has(delaysProtection) || g.State().Record().Migration != nil
	if !g.IsOwner() || !guest.IsSettled(g) || isBusy {
		return false
	}

	isOlder := func(node string) bool { return e.Peers.Info(node).Protocol < protocol.Current }
	partner := e.Peers.PartnerOf(g.ID)
	isPartnerAway := partner != "" && !e.Peers.IsRemoved(partner) && !e.Peers.IsReachable(partner)
	return !isPartnerAway && !slices.ContainsFunc(e.Peers.Reachable(), isOlder)
}

func (e *Editor) convertToDurable(ctx context.Context, g *guest.Guest) {
	var warnings []string
	_, err := e.Reconfigure(ctx, g.ID, operation.Change, false, func(g *guest.Guest) (change SpecChange, _ error) {
		change.Spec, warnings = e.hardware.WithDurableIfPossible(g.Spec())
		return change, nil
	})
	if g.Spec().Protection.LacksDurableSetting() {
		g.Log.Debug("cannot make the guest durable yet", "error", err)
		return
	}

	for _, text := range warnings {
		e.Journal.Record(events.Warning, "guest-changed", g.Name(), text)
	}
}

func (e *Editor) restrictOpenNICs(ctx context.Context, g *guest.Guest) {
	_, isDue := e.hardware.WithOpenNICsRestricted(g.Spec())
	if !isDue {
		return
	}

	_, err := e.Reconfigure(ctx, g.ID, operation.Change, false, func(g *guest.Guest) (change SpecChange, _ error) {
		change.Spec, _ = e.hardware.WithOpenNICsRestricted(g.Spec())
		return change, nil
	})
	switch {
	case err == nil:
		e.Journal.Record(events.Info, "guest-changed", g.Name(), "the new NICs of "+g.Name()+" are restricted, now that all hosts are upgraded")
	case api.AsError(err).Code == api.Usage: // the guest's own settings need the permissions
		e.hardware.LeaveNICsOpen(g.ID)
		e.Journal.Record(events.Warning, "filter-off", g.Name(), "the new NICs of "+g.Name()+" stay unrestricted: "+events.JoinLines(err.Error()))
	default:
		g.Log.Debug("cannot restrict the guest's NICs yet", "error", err)
	}
}
