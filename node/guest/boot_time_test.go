package guest

import (
	"context"
	"errors"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

// A start that fails is retried every second, and each change of the record is written on all hosts.
func TestFailedBootIsNotNoted(t *testing.T) {
	g := newTestGuest(t, "a")
	statetest.SetState(g, func(s *statetest.StateFields) { s.Detached = true })

	_, err := g.Starter.boot(t.Context())
	if !errors.Is(err, run.ErrNoLease) {
		t.Fatalf("want a boot that fails for lack of a lease, got %v", err)
	}
	if noted := g.State().Record().BootedAt; !noted.IsZero() {
		t.Errorf("a boot is noted at %v", noted)
	}
}

func TestResetsAreLimitedWithoutTheStoredTime(t *testing.T) {
	t.Parallel()
	g, client, monitor := newLeftoverGuest(t)
	monitor.SetReply("query-status", map[string]any{"status": "io-error", "running": false})
	m := mustAdopt(t, g, client)
	stop := task.Start(t.Context(), func(ctx context.Context) { g.supervisor.watchEvents(ctx, m) })
	defer stop()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	await := func(what string, condition func() bool) {
		t.Helper()
		for !condition() {
			if ctx.Err() != nil {
				t.Fatalf("timed out waiting for %s", what)
			}
			wait.Sleep(ctx, time.Millisecond)
		}
	}
	isNoted := func() bool { return !g.State().Record().BootedAt.IsZero() }
	reset := map[string]any{"guest": true, "reason": "guest-reset"}

	// The alarm about the disk shows how far the watcher has come.
	await("the alarm", func() bool { return len(g.recorded.ActiveAlarmKinds()) > 0 })
	monitor.Emit("RESET", reset)
	await("the time of the first reset", isNoted)

	err := g.UpdateRecord(func(r *records.Guest) { r.BootedAt = time.Time{} }) // as if the write had failed
	if err != nil {
		t.Fatal(err)
	}
	monitor.Emit("RESET", reset)
	monitor.Emit("RESUME", nil)
	await("the end of the alarm", func() bool { return len(g.recorded.ActiveAlarmKinds()) == 0 })
	if isNoted() {
		t.Error("the second reset is written too")
	}
}
