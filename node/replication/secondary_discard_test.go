package replication

import (
	"os"
	"testing"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
)

// TestDiscardBootFilesOfAbortedMigration checks that the boot files are deleted once the owner no
// longer needs them, but not while a standby is starting.
func TestDiscardBootFilesOfAbortedMigration(t *testing.T) {
	s := newWithReplica(t)
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { *p = records.LocalState{} }); err != nil {
		t.Fatal(err)
	}
	boot := s.guest.Layout.BootFilesDir()
	if err := os.MkdirAll(boot, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		name    string
		single  bool
		standby string
		stay    bool
	}{
		{"the move is under way", false, model.StandbyOff, true},
		{"a standby starts", true, model.StandbyStarting, true},
		{"the move has ended", true, model.StandbyOff, false},
	} {
		statetest.SetState(s.guest, func(s *statetest.StateFields) {
			s.Record.Single, s.Record.Epoch, s.Standby.State = step.single, s.Epoch, step.standby
		})
		s.discardUnneededCopy()
		if _, err := os.Stat(boot); (err == nil) != step.stay {
			t.Errorf("%s: %v", step.name, err)
		}
	}
}
