package monitor

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/node/task"
	"vmctl/vm/host"
)

// memoryCheckInterval is how often the host's available memory is sampled.
const memoryCheckInterval = 250 * time.Millisecond

// watchMemory samples the host's available memory until ctx is done. When memory runs short, the
// node frees the checkpointed RAM that it holds for one of the other nodes' guests, and records an event.
func (m *Monitor) watchMemory(ctx context.Context) {
	failed := false // log only the first of consecutive failures
	task.Every(ctx, memoryCheckInterval, func() {
		available, err := host.ProcAndSysFS{}.AvailableMemoryBytes()
		if err != nil && !failed {
			m.Log.Warn("cannot watch the free memory", "error", err)
		}
		if failed = err != nil; failed {
			return
		}
		evicted, short := m.budget.UpdateAndPickCopyToEvict(time.Now(), available, m.Guests.ReplicaMemoryImages())
		if !short {
			return
		}
		name := m.Guests.NameOf(ha.GuestID(evicted.Guest))
		text := fmt.Sprintf("this host has only %d MiB of free memory. To free memory, %s has no checkpoints for now (%d MiB)",
			available>>20, name, evicted.Bytes>>20)
		m.Journal.Record(events.Warning, "memory-short", name, text)
	})
}

// RecordLoad records the load history of hosts and guests, and raises threshold alarms, until ctx is
// done.
func (m *Monitor) RecordLoad(ctx context.Context, history *metrics.LoadHistoryRecorder, thresholds func() metrics.Thresholds) {
	watch := metrics.ThresholdMonitor{
		Thresholds: thresholds(), Node: m.Node,
		SetAlarm: func(kind, guest string, on bool, text string) { m.Alarms.RaiseOrClear(kind, guest, on, text) },
		IsSpaceLow: func() bool {
			return slices.ContainsFunc(m.Alarms.List(), func(a api.Alarm) bool { return a.Kind == alarmDiskLow })
		},
	}
	past, err := history.History(ctx, time.Now().Add(-metrics.HistoryRetention), metrics.MaxHistoryPoints)
	if err != nil {
		m.Log.Warn("cannot read the load history; load alarms start without it", "error", err)
	}
	watch.RestoreState(m.Alarms.List(), past.Points)
	history.Run(ctx, func(load api.Load) {
		watch.Thresholds = thresholds()
		watch.UpdateLoadAlarms(time.Now(), load)
	})
}
