package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// roomLook is the time between two looks at the free space while something is written.
const roomLook = 10 * time.Millisecond

// guardRoom ends what writes to a directory before the guests there lack room.
func guardRoom(ctx context.Context, dir string, end context.CancelCauseFunc) (stop func()) {
	return task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, roomLook, func() {
			if free, total, err := disk.Space(dir); err == nil && free < snapshot.Spare(total) {
				end(fmt.Errorf("%w: only %v are free in %s, and guests need them", vm.ErrNoRoom, vm.Size(free)/vm.MiB*vm.MiB, dir))
			}
		})
	})
}

// exportsBecause is why something was ended, rather than that it was.
func exportsBecause(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		return cause
	}
	return err
}
