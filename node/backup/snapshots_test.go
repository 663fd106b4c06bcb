package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/snapshot/checkpoint"
)

// TestEarlySnapshotHint checks that a snapshot requested before the firmware has set up the display
// fails with a hint to retry.
func TestTooEarly(t *testing.T) {
	if said := api.AsError(snapshotError("take a snapshot of web", checkpoint.ErrNotYet)); !strings.Contains(said.Hint, "try again") {
		t.Errorf("%+v", said)
	}
}
