//go:build long

package guest

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

func TestLockedDiskIsNotCalledDamaged(t *testing.T) {
	g, dir := newTestGuest(t, "a"), t.TempDir()
	statetest.LockDir(t, dir)
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.Spec.Disks = []specs.Disk{{Name: "d", Path: dir + "/d.raw", Format: specs.FormatRaw}}
	})
	for _, err := range []error{DamagedImage(t.Context(), g.Guest, "copy"), g.diskFailover.failOverIfDiskUnusable(t.Context())} {
		if text := fmt.Sprint(err); !strings.Contains(text, "is locked") || !strings.Contains(text, "unlock") || strings.Contains(text, "--protection") {
			t.Error(err)
		}
	}
}
