package guest

import (
	"errors"
	"os"
	"path/filepath"
	"strings"

	"vmctl/node/state"
	"vmctl/store/durable"
	"vmctl/vm/disk"
)

// removeTemporaryFiles deletes what the previous agent had written to replace a file, but not renamed yet. It must precede
// every other use of the guest's directory.
func removeTemporaryFiles(g *state.Guest) {
	var failures error
	for _, dir := range []string{g.Layout.State, g.Layout.ReplicaDir(), g.Layout.BootFilesDir()} {
		entries, _ := os.ReadDir(dir) // few guests have all of them
		for _, entry := range entries {
			path := filepath.Join(dir, entry.Name())
			isGuards := strings.HasPrefix(path, g.Layout.ExitRecordPath()) && !disk.IsMissing(g.Layout.GuardConfigPath()) // it outlives the agent
			if suffix := filepath.Ext(path); (suffix == durable.TemporarySuffix || suffix == ".new") && !entry.IsDir() && !isGuards {
				failures = errors.Join(failures, removeIfExists(path))
			}
		}
	}
	if failures != nil {
		g.Log.Warn("cannot remove temporary files left by an earlier agent", "error", failures)
	}
}
