package guard

import (
	"context"
	"os"
	"time"
)

// detectTimeout limits how long an unresponsive D-Bus can delay the agent's start.
const detectTimeout = 2 * time.Second

// DetectLauncher returns a SystemdLauncher if the host runs systemd, systemd responds and the caller
// is root. Otherwise it returns a SetsidLauncher.
func DetectLauncher(ctx context.Context) Launcher {
	ctx, cancel := context.WithTimeout(ctx, detectTimeout)
	defer cancel()
	if l, err := newSystemdLauncher(ctx); err == nil && os.Geteuid() == 0 {
		return l
	}
	return &SetsidLauncher{}
}
