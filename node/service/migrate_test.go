package service

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm"
)

// TestRequiredFlags covers migration to an agent that predates migration support. Such an agent
// would not unpause a guest migrated with --mode stop, and cannot receive a post-copy migration.
func TestRequiredFlags(t *testing.T) {
	for _, c := range []struct {
		mode, level   string
		protect, runs bool
		want          string
	}{
		{api.MovePrecopy, vm.ProtectResume, false, true, ""},
		{api.MovePrecopy, vm.ProtectNone, true, true, ""},
		{api.MovePrecopy, vm.ProtectRestart, false, true, "--protect"},
		{api.MoveStopped, vm.ProtectResume, false, true, "--mode precopy"},
		{api.MovePostcopy, vm.ProtectNone, false, true, "--mode precopy --protect"},
		{api.MoveStopped, vm.ProtectResume, false, false, ""},
	} {
		if got := requiredFlags(api.MigrationOptions{Mode: c.mode, Protect: c.protect}, vm.Protection{Level: c.level}, c.runs); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

// TestDrainUsesMigrateDefaults checks that draining a node uses the same limits as `vmctl migrate`.
func TestDrainUsesMigrateDefaults(t *testing.T) {
	got, want := drainOptions, api.MigrationOptions{Mode: api.MovePrecopy, DowntimeSeconds: 0.1, MaxDowntimeSeconds: 2, MaxSlowdown: 0.5}
	if err := got.Check(); err != nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestMigrationAsksToExportAcknowledgedWrites(t *testing.T) {
	problems := divergedAtRisk("web", "b", []records.DivergedDisks{
		{Epoch: 1}, {Epoch: 2, Blocks: true, ReplicaComplete: true}, {Epoch: 3, Blocks: true, Inexact: true}, {Epoch: 4, Blocks: true},
	})
	if len(problems) != 1 || !strings.Contains(problems[0], "`vmctl vm diverged web --export 4 --to DIR`") {
		t.Errorf("%q", problems)
	}
}
