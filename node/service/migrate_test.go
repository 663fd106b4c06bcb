package service

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm"
)

// TestMoveToTheReleased: an agent that knows of no moves would leave a guest that stood
// still for one paused, and cannot run one whose memory follows.
func TestMoveToTheReleased(t *testing.T) {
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
		if got := tooNew(api.MigrationOptions{Mode: c.mode, Protect: c.protect}, vm.Protection{Level: c.level}, c.runs); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

// TestEmptyingHasTheDefaults: maintenance tries as hard as `vmctl migrate` does.
func TestEmptyingHasTheDefaults(t *testing.T) {
	got, want := emptyOptions, api.MigrationOptions{Mode: api.MovePrecopy, DowntimeSeconds: 0.1, MaxDowntimeSeconds: 2, MaxSlowdown: 0.5}
	if err := got.Check(); err != nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestMigrationAsksToExportAcknowledgedWrites(t *testing.T) {
	problems := keptAtRisk("web", "b", []records.Kept{
		{Epoch: 1}, {Epoch: 2, Blocks: true, Whole: true}, {Epoch: 3, Blocks: true, Inexact: true}, {Epoch: 4, Blocks: true},
	})
	if len(problems) != 1 || !strings.Contains(problems[0], "`vmctl vm kept web --export 4 --to DIR`") {
		t.Errorf("%q", problems)
	}
}
