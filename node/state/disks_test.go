package state_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

func TestUnrecordedUserFileGetsItsNameBack(t *testing.T) {
	for owner, restored := range map[ha.NodeID]bool{"a": true, "b": false} {
		g, path := statetest.NewGuest(t, owner), filepath.Join(t.TempDir(), "own.raw")
		g.SetDisks(specs.Disk{Name: "d", Path: path, Format: specs.FormatRaw})
		g.SetLocalState(records.LocalState{Replica: true})
		if err := errors.Join(os.WriteFile(path+state.OutdatedSuffix, nil, 0o600), g.UndoUserDiskFileRenames()); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(path); (err == nil) != restored {
			t.Errorf("owned by %s: %v", owner, err)
		}
	}
}
