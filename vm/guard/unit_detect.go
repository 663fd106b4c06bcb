package guard

import (
	"context"
	"os"
	"time"
)

// detectBound is what a start of the agent may lose to a bus that does not answer.
const detectBound = 2 * time.Second

// DetectLauncher is the launcher for this host: a Launcher if systemd runs it,
// answers and would obey this user, else a guard.Session.
func DetectLauncher(ctx context.Context) Launcher {
	ctx, cancel := context.WithTimeout(ctx, detectBound)
	defer cancel()
	if l, err := detect(ctx); err == nil && os.Geteuid() == 0 {
		return l
	}
	return &Session{}
}
