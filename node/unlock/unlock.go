package unlock

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"vmctl/store/mounts"
	"vmctl/vm/disk"
	"vmctl/vm/wait"
)

const (
	pollInterval = 500 * time.Millisecond
	// startTimeout replaces systemd's watchdog between the end of a wait and the first keep-alive of the service.
	startTimeout = 90 * time.Second
)

// Obstacle says why a state directory cannot be used yet, or returns "".
func Obstacle(stateDir string) string {
	if stateDir == "" {
		return ""
	}
	resolved := filepath.Join(mounts.Resolve(stateDir))
	databases, _ := fs.Glob(os.DirFS(resolved), "*.db")
	for _, dir := range []string{resolved, filepath.Clean(stateDir)} {
		// Earlier releases run from a database in spite of an unused line in fstab, and an upgrade must not stop them.
		if point := disk.MissingFstabMount(dir + "/"); point != "" && len(databases) == 0 && !isMounted(point) {
			return point + " is in /etc/fstab, but is not mounted"
		}
	}
	if dir := mounts.LockedDir(stateDir); dir != "" {
		return dir + " is encrypted with fscrypt, and is locked"
	}
	if target, err := os.Readlink(filepath.Clean(stateDir)); err == nil {
		if _, err := os.Stat(stateDir); errors.Is(err, fs.ErrNotExist) {
			return fmt.Sprintf("%s is a link to %s, which is missing", stateDir, target)
		}
	}
	return ""
}

func isMounted(point string) bool {
	table, err := mounts.Read()
	return err == nil && table.IsMountPoint(filepath.Join(mounts.Resolve(point)))
}

// Wait returns true once obstacle returns "", and false if ctx ends first. Meanwhile the service counts as started, so
// that neither the boot nor a package's installation hangs.
func Wait(ctx context.Context, log *slog.Logger, obstacle func() string) bool {
	last := ""
	for reason := obstacle(); reason != ""; last, reason = reason, obstacle() {
		if reason != last {
			log.Warn("waiting for the state directory; unlock or mount it", "reason", reason)
		}
		notify(daemon.SdNotifyReady, daemon.SdNotifyWatchdog, "STATUS=waiting for the state directory: "+strings.ReplaceAll(reason, "\n", " "))
		if !wait.Sleep(ctx, pollInterval) {
			return false
		}
	}
	if last != "" {
		log.Info("the state directory is available")
		notify("STATUS=", fmt.Sprint("EXTEND_TIMEOUT_USEC=", startTimeout.Microseconds()))
	}
	return true
}

func notify(lines ...string) { _, _ = daemon.SdNotify(false, strings.Join(lines, "\n")) }
