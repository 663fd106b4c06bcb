package guest

import "context"

// KillIfStopping kills a guest that is being shut down and reports whether it did. It does not take
// OpLock, which is held by the command that waits for the shutdown.
func KillIfStopping(ctx context.Context, g *Guest) bool {
	st := g.State()
	return st.IsRunning() && !st.ShouldRun() && st.Machine().Kill(ctx) == nil
}
