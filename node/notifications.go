package node

import (
	"context"

	"vmctl/node/api"
	"vmctl/node/events"
)

// notifyTargets returns the delivery status of each notification target.
func (n *Node) notifyTargets() []api.NotifyTarget {
	var list []api.NotifyTarget
	for _, s := range n.notifier.TargetStatuses() {
		t := api.NotifyTarget{Target: s.Target, Delivered: s.Delivered, Waiting: s.Waiting, Lost: s.Lost}
		if !s.FailingSince.IsZero() {
			t.Failing = &api.Time{Time: s.FailingSince}
		}
		if s.LastError != nil {
			t.Error = s.LastError.Error()
		}
		list = append(list, t)
	}
	return list
}

// NotifyTest implements api.MaintenanceManager. It sends a test event to every notification target.
func (n *Node) NotifyTest(ctx context.Context) ([]api.NotifyTest, error) {
	if len(n.config.Notify) == 0 {
		return nil, api.Errorf(api.Conflict, "send a test notification: the config file names no target").
			WithHint("Add a webhook, a program or the system log under `notify` in the config file, then run `systemctl restart vmctl` (guests keep running).")
	}
	list := []api.NotifyTest{}
	for _, r := range n.notifier.SendTestNotification(ctx, events.Event{
		Kind: "notify-test", Severity: events.Info, Node: n.config.Name, Message: "this is a test notification from node " + n.config.Name,
	}) {
		test := api.NotifyTest{Target: r.Target, OK: r.Err == nil, Millis: float64(r.Took.Microseconds()) / 1000}
		if r.Err != nil {
			test.Error = r.Err.Error()
		}
		list = append(list, test)
	}
	return list, nil
}
