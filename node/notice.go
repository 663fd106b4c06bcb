package node

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/service"
)

// onCoreNotice handles the purely informational output of the lease state machine: alarms, the
// reasons for its decisions, and notices that it has dropped a guest's record.
func (n *Node) onCoreNotice(action ha.Action) {
	switch a := action.(type) {
	case ha.Alarm:
		a.Text = n.members.ReplaceWitnessIDsWithNames(a.Text)
		n.delayedAlarms.submit(a, time.Now(), shouldDelayAlarm(n), n.raiseCoreAlarm)
	case ha.DecisionExplanation:
		a.Reason = n.members.ReplaceWitnessIDsWithNames(a.Reason)
		n.journal.Record(events.Info, "decision", n.guests.NameOf(a.Guest), a.Reason, "verdict", string(a.Verdict))
		n.guests.SetLeaseVerdict(a)
	case ha.GuestRemoved:
		n.guests.MarkRemoved(a.Guest)
	}
}

// raiseCoreAlarm raises or clears an alarm from the lease state machine. The alarm for an
// unreachable peer goes through [cluster.PeerMonitor], which knows whether the peer announced
// maintenance or a shutdown.
func (n *Node) raiseCoreAlarm(a ha.Alarm) {
	if a.Kind == ha.AlarmPeerLost {
		n.peer.SetContactLost(n.members.PeerName(), a.On, a.Text)
		return
	}
	if g := n.guests.Get(string(a.Guest)); a.Kind == ha.AlarmUnprotected && !a.On && g != nil && g.IsChangingPair() {
		return
	}
	text := a.Text
	if state := n.peer.DescribeMaintenanceOrShutdown(n.members.PartnerOf(string(a.Guest))); a.Kind == ha.AlarmUnprotected && a.On && state != "" {
		text += ": " + state
	}
	name := n.guests.NameOf(a.Guest)
	var advice []string
	if g := n.guests.Get(string(a.Guest)); a.Kind == ha.AlarmNotTakenOver && a.On && g != nil && service.BlocksFailoverPersistently(g.State().LeaseVerdict().Verdict) {
		advice = append(advice, fmt.Sprintf("If host %s is off, and only then, run on %s: %s", g.OwnerName(), n.config.Name, service.PromoteCommandLine(name)))
	}
	n.alarms.RaiseOrClear(string(a.Kind), name, a.On, text, advice...)
}

// coreStatus merges the status of all lease cores, for the alarms that an earlier agent has left.
func (n *Node) coreStatus(ctx context.Context) (merged ha.LeaseCoreStatus, err error) {
	pairs, err := n.core.Pairs(ctx)
	if len(pairs) == 1 {
		return pairs[0].LeaseCoreStatus, err
	}
	for _, pair := range pairs {
		merged.Self, merged.Now, merged.Guests = pair.Self, pair.Now, append(merged.Guests, pair.Guests...)
	}
	return merged, err
}

// refreshCoreAlarms updates the texts of the lease state machine's active alarms, which name durations and reasons.
func (n *Node) refreshCoreAlarms(ctx context.Context) {
	if n.members.IsGrown() {
		alarms, _ := n.core.NodeAlarms(ctx)
		for _, a := range alarms {
			if a.Kind == ha.AlarmTiebreakerPending && a.On && n.pendingSince.IsZero() {
				n.pendingSince = time.Now()
			} else if a.Kind == ha.AlarmTiebreakerPending && !a.On {
				n.pendingSince = time.Time{}
			}
			a.On = a.On && (a.Kind != ha.AlarmTiebreakerPending || time.Since(n.pendingSince) > modeAlarmDelay)
			a.Text = n.members.ReplaceWitnessIDsWithNames(a.Text)
			n.raiseCoreAlarm(a)
		}
	}
	active := n.alarms.List()
	if len(active) == 0 {
		return
	}
	_ = n.core.WithCurrentAlarms(ctx, func(a ha.Alarm) {
		name := n.guests.NameOf(a.Guest)
		if slices.ContainsFunc(active, func(shown api.Alarm) bool { return shown.Kind == string(a.Kind) && shown.VM == name }) {
			a.Text = n.members.ReplaceWitnessIDsWithNames(a.Text)
			n.raiseCoreAlarm(a)
		}
	})
}
