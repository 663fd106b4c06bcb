package node

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/metrics"
)

// watchLoad records the load history of hosts and guests, and raises threshold alarms, until ctx is
// done.
func watchLoad(ctx context.Context, n *Node) {
	watch := metrics.ThresholdMonitor{
		Thresholds: n.config.Thresholds, Node: n.config.Name,
		SetAlarm: func(kind, guest string, on bool, text string) { n.alarms.RaiseOrClear(kind, guest, on, text) },
		IsSpaceLow: func() bool {
			return slices.ContainsFunc(n.alarms.List(), func(a api.Alarm) bool { return a.Kind == alarmDiskLow })
		},
	}
	past, err := n.history.History(ctx, time.Now().Add(-metrics.HistoryRetention), metrics.MaxHistoryPoints)
	if err != nil {
		n.log.Warn("cannot read the load history; load alarms start without it", "error", err)
	}
	watch.RestoreState(n.alarms.List(), past.Points)
	n.history.OnSample = func(load api.Load) { watch.UpdateLoadAlarms(time.Now(), load) }
	n.history.Run(ctx)
}
