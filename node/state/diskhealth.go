package state

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/node/records"
	"vmctl/vm/disk"
)

// DiskHealth describes the storage below the disks of a guest that runs on this node. The zero value
// means that it works.
type DiskHealth struct {
	Failure string // why a disk counts as failed, or ""
	Stalled bool   // a request has been hanging for a while, so the disk may be about to count as failed
	// SharedLost says why this host counts as having lost the guest's shared storage, or is "".
	SharedLost string
}

// DiskHealth returns the health of the running guest's disks.
func (s State) DiskHealth() DiskHealth { return s.diskHealth }

// SetDiskHealth stores the health of the running guest's disks. It wakes waiters only if the value
// changes.
func (g *Guest) SetDiskHealth(health DiskHealth) {
	if g.State().diskHealth != health {
		g.update(func(s *State) { s.diskHealth = health })
	}
}

// StoreDiskFailure stores LocalState.DiskFailure, unless it only changes the text.
func (g *Guest) StoreDiskFailure(failure string) error {
	if (g.State().local.DiskFailure == "") == (failure == "") {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.DiskFailure = failure })
}

// diskRecoveryTimeout limits RecoverFromDiskFailure on storage that still hangs.
const diskRecoveryTimeout = 5 * time.Second

// RecoverFromDiskFailure clears LocalState.DiskFailure before the disks are used again. Failed storage
// may have lost any write, so it first forces the next resync to compare every block, and to read it from
// the storage instead of the page cache.
func (g *Guest) RecoverFromDiskFailure(ctx context.Context) error {
	failure := g.State().local.DiskFailure
	if failure == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, diskRecoveryTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, g.Layout.State, func() (struct{}, error) {
		return struct{}{}, g.Ledger().Invalidate("a disk had failed: " + failure)
	})
	for _, d := range g.Spec().LocalDisks() {
		if dropErr := disk.DropPageCache(ctx, g.DiskFile(d).Path); !errors.Is(dropErr, os.ErrNotExist) { // the storage may have been replaced
			err = errors.Join(err, dropErr)
		}
	}
	if err != nil {
		return fmt.Errorf("the storage that had failed does not work yet: %w", err)
	}
	return g.StoreDiskFailure("")
}
