package guest

import (
	"context"
	"os"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/wait"
)

// TestDiskErrorOutlivesTheAgent checks that the disk-error alarm stays raised when the agent stops,
// instead of being cleared and then raised again by the next agent.
func TestDiskErrorOutlivesTheAgent(t *testing.T) {
	t.Parallel()
	for name, agentStops := range map[string]bool{"the agent ends": true, "the guest ends": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := newLeftoverGuest(t)
			monitor.Handle("query-status", func(*qmptest.Call) (any, error) {
				return map[string]any{"status": "io-error", "running": false}, nil
			})
			if agentStops {
				stopped, cancel := context.WithCancel(t.Context())
				cancel()
				g.host.guests.Run(stopped)
			}
			m := mustAdopt(t, g, client)
			stop := task.Start(t.Context(), func(ctx context.Context) { g.supervisor.watchEvents(ctx, m) })
			for len(g.recorded.ActiveAlarmKinds()) == 0 && t.Context().Err() == nil {
				wait.Sleep(t.Context(), time.Millisecond)
			}
			stop()
			if raised := len(g.recorded.ActiveAlarmKinds()) == 1; raised != agentStops {
				t.Errorf("the active alarms are %q", g.recorded.ActiveAlarmKinds())
			}
		})
	}
}

// TestResumesWhenSpaceIsFreed checks that a guest paused by a full disk resumes automatically,
// unless it should stay paused or its disk has failed.
func TestResumesWhenSpaceIsFreed(t *testing.T) {
	t.Parallel()
	yes := true
	for name, c := range map[string]struct {
		run, disk string
		change    func(*records.Guest)
		goes      bool
	}{
		"there was no room":          {"io-error", "nospace", func(*records.Guest) {}, true},
		"its disk is broken":         {"io-error", "failed", func(*records.Guest) {}, false},
		"its user has paused it":     {"io-error", "nospace", func(r *records.Guest) { r.Paused = &yes }, false},
		"it is on its way elsewhere": {"io-error", "nospace", func(r *records.Guest) { r.Migration = &records.Migration{} }, false},
		"it stands still otherwise":  {"paused", "nospace", func(*records.Guest) {}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := newLeftoverGuest(t)
			monitor.SetReply("query-status", map[string]any{"status": c.run, "running": false})
			monitor.SetReply("query-block", []any{map[string]any{"io-status": "ok"}, map[string]any{"io-status": c.disk}})
			m := mustAdopt(t, g, client)
			if where, full := OutOfSpaceDirsText(t.Context(), g.Guest, m), c.run == "io-error" && c.disk == "nospace"; (where != "") != full {
				t.Errorf("the directories reported as full are %q", where)
			}
			if err := os.MkdirAll(diskDirs(g.Guest.Guest)[0], 0o700); err != nil {
				t.Fatal(err)
			}
			statetest.SetState(g, func(s *statetest.StateFields) { c.change(&s.Record) })
			before := len(monitor.Calls("cont"))
			full := g.diskFailover.newDiskFullHandler(m)
			full.retryWrite(t.Context())
			if goes := len(monitor.Calls("cont")) > before; goes != c.goes {
				t.Errorf("the guest was resumed: %t", goes)
			}
			full.retryWrite(t.Context()) // an immediate retry must be suppressed
			if n := len(monitor.Calls("cont")) - before; n > 1 {
				t.Errorf("the resume was tried %d times without a delay", n)
			}
		})
	}
}
