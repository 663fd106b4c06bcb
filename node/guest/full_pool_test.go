package guest

import (
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/vm/specs"
)

func TestFullPoolNeverRollsBack(t *testing.T) {
	for _, level := range []string{specs.ProtectResume, specs.ProtectFT} {
		g := newTestGuest(t, "a")
		err := g.UpdateRecord(func(r *records.Guest) { r.Spec.Protection.Level = level })
		if err != nil {
			t.Fatal(err)
		}

		err = g.diskFailover.failOverForSpace(t.Context(), "b")
		if err == nil || !strings.Contains(err.Error(), "would undo the writes") {
			t.Errorf("%s: %v", level, err)
		}
	}
}
