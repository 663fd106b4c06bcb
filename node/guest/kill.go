package guest

import "context"

// KillIfStopping kills a guest that is being shut down and reports whether it did. It does not take
// the operation lock, because the stop command holds that lock while it waits for the shutdown.
func KillIfStopping(ctx context.Context, g *Guest) bool {
	st := g.State()
	return st.IsRunning() && !st.ShouldRun() && st.Machine().Kill(ctx) == nil
}
