package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/snapshot/checkpoint"
)

// TestTooEarly: who comes before the firmware has set up the screen hears what to do.
func TestTooEarly(t *testing.T) {
	if said := api.AsError(snapshotError("take a snapshot of web", checkpoint.ErrNotYet)); !strings.Contains(said.Hint, "try again") {
		t.Errorf("%+v", said)
	}
}
