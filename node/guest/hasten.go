package guest

import "context"

// KillIfStopping kills a guest that is being shut down and reports whether it did. It does not take
// OpLock, which is held by the command that waits for the shutdown.
func Hasten(ctx context.Context, g *Guest) bool {
	now := g.Now()
	return now.Running() && !now.Wanted() && now.Machine.Kill(ctx) == nil
}
