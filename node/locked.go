package node

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/node/unlock"
	"vmctl/store/mounts"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// mountRecordOf is beside the config file, because the unit's StateDirectory may be the very volume.
func mountRecordOf(configFile string) unlock.MountRecord {
	return unlock.MountRecord(configFile + ".state-mount.json")
}

// awaitStateDir waits until the state directory is mounted and unlocked. It returns false if ctx ends first. Meanwhile the
// API answers every request with the reason.
func (c Config) awaitStateDir(ctx context.Context, record unlock.MountRecord) bool {
	obstacle := func() string {
		return cmp.Or(unlock.Obstacle(c.StateDir), record.Obstacle(c.StateDir), guestsObstacle(c.StateDir))
	}
	if obstacle() == "" {
		return true
	}
	c.Log = cmp.Or(c.Log, slog.Default())
	defer task.Start(ctx, func(ctx context.Context) { c.explainWait(ctx, obstacle) })()
	return unlock.Wait(ctx, c.Log, obstacle)
}

// guestsObstacle says that the guests' directories have a drive of their own, which is not mounted, or returns "". Without
// it, the agent would take every disk for lost, and rebuild the replicas on the wrong drive.
func guestsObstacle(stateDir string) string {
	if absent := unlock.GuestsMountOf(stateDir).Obstacle(); absent != "" {
		return absent
	}

	dir := vm.GuestsDir(stateDir)
	if disk.MissingFstabMount(dir+"/") != dir {
		return ""
	}

	entries, _ := os.ReadDir(dir) // a missing directory has none
	if len(entries) > 0 {         // the line in fstab is not in use
		return ""
	}
	return dir + " is in /etc/fstab, but is not mounted"
}

func (c Config) explainWait(ctx context.Context, obstacle func() string) {
	if existing, missing := mounts.Resolve(c.RuntimeDir); missing != "" {
		// A runtime directory on a disk may belong on the absent volume.
		if fs, err := mounts.Statfs(existing); err != nil || !fs.IsTmpfs() || os.MkdirAll(filepath.Join(existing, missing), 0o700) != nil {
			return
		}
	}
	socket, err := c.listenAPI()
	if err != nil {
		c.Log.Warn("commands will not learn why the agent waits", "error", err)
		return
	}
	server := &http.Server{ReadHeaderTimeout: 10 * time.Second, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		reason := api.Errorf(api.Unreachable, "the agent waits for its state directory: %s", cmp.Or(obstacle(), "it has just become available")).
			WithHint("Unlock or mount it. The agent then starts by itself.")
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusServiceUnavailable)
		_ = json.NewEncoder(w).Encode(map[string]*api.Error{"error": reason})
	})}
	defer task.Start(ctx, func(context.Context) { _ = server.Serve(socket) })()
	<-ctx.Done()
	_ = server.Close()
}
