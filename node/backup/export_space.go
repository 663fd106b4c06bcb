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

// transferSpaceInterval is how often free space is checked during an import or export.
const transferSpaceInterval = 10 * time.Millisecond

// watchTransferSpace calls cancel when the free space in dir falls below the amount that must stay
// free for guest disks.
func watchTransferSpace(ctx context.Context, dir string, cancel context.CancelCauseFunc) (stop func()) {
	return task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, transferSpaceInterval, func() {
			if free, total, err := disk.FileSystemSpace(dir); err == nil && free < snapshot.ReservedFreeBytes(total) {
				cancel(fmt.Errorf("%w: only %v free in %s, which is reserved for guests", vm.ErrNoSpace, vm.Size(free)/vm.MiB*vm.MiB, dir))
			}
		})
	})
}

// abortCauseOr returns the cause with which ctx was cancelled. It returns err if ctx is still
// active or the cause is a plain context.Canceled.
func abortCauseOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		return cause
	}
	return err
}
