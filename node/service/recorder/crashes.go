package recorder

import (
	"context"

	"vmctl/node/availability"
	"vmctl/node/history"
)

// crashedGuests returns the guests that any host has last seen stopped by a crash. A guest's record does not say why it is stopped.
func (o *observer) crashedGuests(ctx context.Context) map[string]bool {
	latest := map[string]*availability.Change{}
	err := o.archive.ReadSince(ctx, o.archive.LastInUse().Add(-availability.Lookback), func(e history.Entry) error {
		change := e.Change
		if change == nil || change.State == availability.Unknown || change.State == availability.Left {
			return nil
		}

		known := latest[change.Guest]
		if known == nil || change.Epoch >= known.Epoch || known.State == availability.Removed {
			latest[change.Guest] = change
		}
		return nil
	})
	if err != nil && ctx.Err() == nil {
		o.service.Log.Warn("cannot read why the guests are stopped", "error", err)
	}

	crashed := map[string]bool{}
	for uuid, change := range latest {
		crashed[uuid] = change.State == availability.Crashed
	}
	return crashed
}
