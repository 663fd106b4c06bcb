//go:build long

package node_test

import (
	"sync"
	"testing"

	"vmctl/node/api"
)

// mustAct performs an action on a guest and fails the test on error.
func (a *agent) mustAct(t *testing.T, name string, verb api.LifecycleOperation) {
	t.Helper()
	if _, err := a.Act(t.Context(), name, verb, 0); err != nil {
		t.Fatal(err)
	}
}

// TestBandwidthLimitAppliesToDisks checks that 4 MiB of disk data cannot be copied in 2 s at 1
// MiB/s.
func TestBandwidthLimitAppliesToDisks(t *testing.T) {
	t.Parallel()
	a, _ := startPair(t)
	image := newSparseImage(t, 4<<20)
	a.createStoppedGuest(t, "off", image, "")
	killQEMUOnCleanup(t, a.createStoppedGuest(t, "on", image, "").UUID)
	a.mustAct(t, "on", api.Start)
	for _, name := range []string{"off", "on"} {
		_, err := a.migrate(t.Context(), name, api.MigrationOptions{Mode: api.MovePostcopy, MaxBandwidth: 1 << 20, TimeoutSeconds: 2})
		wantError(t, name, err, api.Failed, "not copied within")
	}
	a.mustAct(t, "on", api.Kill)
}

// TestMigratePausedGuest checks that the result reports a paused guest, and that the downtime limit
// applies to a guest unpaused during the copy.
func TestMigratePausedGuest(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	killQEMUOnCleanup(t, a.createStoppedGuest(t, "web", newSparseImage(t, 4<<20), ", protection: {level: restart, resync_rate: 1M}").UUID)
	a.mustAct(t, "web", api.Start)
	a.mustAct(t, "web", api.Pause)
	unpause := sync.OnceFunc(func() { a.mustAct(t, "web", api.Unpause) })
	_, err := a.Migrate(t.Context(), "web", api.MigrationOptions{MaxDowntimeSeconds: 1e-6}, func(m api.Migration) error {
		if m.Paused { // the disk copy takes at least 5 s
			unpause()
		}
		return nil
	})
	wantError(t, "a downtime that cannot be met", err, api.Failed, "so the downtime would be")
	a.mustAct(t, "web", api.Pause)
	if _, err := a.Change(t.Context(), "web", []byte("{protection: {resync_rate: 0}}")); err != nil {
		t.Fatal(err)
	}
	if m, err := a.migrate(t.Context(), "web", api.MigrationOptions{Mode: api.MovePostcopy}); err != nil || !m.Paused || m.DowntimeSeconds != 0 {
		t.Errorf("%+v, %v", m, err)
	}
	b.mustAct(t, "web", api.Kill)
}
