package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/replication/checkpoint"
)

// TestEarlySnapshotHint checks that a snapshot requested before the firmware has set up the display
// fails with a hint to retry.
func TestEarlySnapshotHint(t *testing.T) {
	if apiErr := api.AsError(snapshotError("take a snapshot of web", checkpoint.ErrCaptureNotReady)); !strings.Contains(apiErr.Hint, "try again") {
		t.Errorf("%+v", apiErr)
	}
}
