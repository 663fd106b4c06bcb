package service

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/store"
)

// A guest that is made again after its removal has its UUID again. Whoever has heard of the
// former one knows the new one by a higher epoch.

// freeBound is how long it may take until everybody has heard of a removal.
const freeBound = 5 * time.Second

// Free says whether a new guest can have a UUID: nobody has had it, or everybody knows that the
// guest which had it is removed. It waits a moment for that.
func (b Beside) Free(ctx context.Context, uuid string) (free bool, err error) {
	if free, err = b.isFree(ctx, uuid); free || err != nil || b.Guests.Get(uuid) != nil {
		return free, err
	}
	ctx, cancel := context.WithTimeout(ctx, freeBound)
	defer cancel()
	for !free && err == nil {
		select {
		case <-time.After(freeBound / 50):
			free, err = b.isFree(ctx, uuid)
		case <-ctx.Done():
			return false, nil
		}
	}
	if err == nil {
		err = b.Guests.AwaitCleaned(ctx, uuid)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return false, nil
	}
	return free, err
}

// isTaken says whether a UUID that a spec has is that of a removed guest, and not free yet.
func isTaken(ctx context.Context, c *Commands, uuid string) (taken bool, err error) {
	if uuid == "" {
		return false, nil
	}
	epoch, alive, err := last(c, uuid)
	if err != nil || alive || epoch == 0 {
		return false, err
	}
	free, err := Beside{c}.Free(ctx, uuid)
	return !free, err
}

func (b Beside) isFree(ctx context.Context, uuid string) (free bool, err error) {
	if _, alive, err := last(b.Commands, uuid); alive || err != nil {
		return false, err
	}
	free = true
	err = b.Core.Inspect(ctx, func(c *ha.Core) {
		for _, g := range c.Status().Guests { // one that is removed goes when every voter knows
			free = free && string(g.Guest) != uuid
		}
	})
	return free, err
}

// last is the epoch of the guest that has or had a UUID; 0: there was none.
func last(c *Commands, uuid string) (epoch uint64, alive bool, err error) {
	err = c.DB.View(func(tx *store.Tx) error {
		row, err := records.Guests.Get(tx, uuid)
		epoch, alive = row.Value.Epoch, err == nil && !row.Value.Removed
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	return epoch, alive, err
}
