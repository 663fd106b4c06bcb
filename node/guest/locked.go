package guest

import (
	"context"

	"vmctl/node/model"
)

// Locked is the Conflict that applies while the guest is locked against removal. No --force overrides it.
func Locked(_ context.Context, g *Guest, attempt string) error {
	if !g.Spec().Locked {
		return nil
	}
	return refuse(g.Guest, attempt, "it is locked").WithCause(model.CauseLocked).
		WithHint("If you mean this guest, first run `vmctl vm set %s --locked=false`.", g.Name())
}
