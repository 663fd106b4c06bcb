package guard

import (
	"context"
	"fmt"
	"time"
)

// resumePollInterval is how often EndPause checks whether the guard has finished resuming a guest
// whose checkpoint pause took too long.
const resumePollInterval = 20 * time.Millisecond

// AnnouncePause announces that the guest is about to be stopped for a checkpoint. If EndPause does
// not follow within timeout (at most 10 minutes), or this client disconnects, the guard aborts the
// pause and resumes the guest. IDs start at 1 and must increase. Never begin a pause for a guest
// that the user paused.
//
// AnnouncePause fails with errPauseUsed, ErrGone or errPauseBusy. Retry after errPauseBusy: another
// pause is open, or the guard is still resuming the guest.
func (c *Client) AnnouncePause(ctx context.Context, pauseID uint64, timeout time.Duration) error {
	_, err := c.call(ctx, verbPauseBegin, pauseID, uint64(max(timeout, 0)))
	return err
}

// EndPause ends the checkpoint pause that AnnouncePause began. It reports whether the guard had
// aborted the pause by resuming the guest itself. If so, the guest may have run and everything
// captured during the pause must be discarded. If not, the guard will never resume the guest for
// this pause.
//
// After an abort, EndPause waits until no `cont` from the guard is in flight, so that none can undo
// a later stop. If ctx expires during that wait, EndPause returns true and errPauseBusy.
func (c *Client) EndPause(ctx context.Context, pauseID uint64) (aborted bool, err error) {
	fields, err := c.call(ctx, verbPauseEnd, pauseID)
	if err != nil {
		return false, err
	}
	if len(fields) != 1 || fields[0] != "0" && fields[0] != "1" {
		return true, fmt.Errorf("%w: answer %.60q to pause-end", errMalformed, fields)
	}
	if fields[0] == "0" {
		return false, nil
	}
	tick := time.NewTicker(resumePollInterval)
	defer tick.Stop()
	for {
		s, err := c.Status(ctx)
		if ctx.Err() != nil {
			return true, fmt.Errorf("%w: %w", errPauseBusy, ctx.Err())
		}
		if err != nil {
			return true, err
		}
		if !s.Resuming {
			return true, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}
