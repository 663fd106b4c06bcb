package guest

import "context"

// Hasten kills a guest that is being shut down, and says whether it did. It needs no Op: who waits for
// the guest to shut down has that.
func Hasten(ctx context.Context, g *Guest) bool {
	now := g.Now()
	return now.Running() && !now.Wanted() && now.Machine.Kill(ctx) == nil
}
