package mirror

import (
	"bytes"
	"testing"

	"vmctl/store/bubbletest"
)

// TestCommitInAFlashIsAFlush adds a variable as OVMF does.
func TestCommitInAFlashIsAFlush(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		localSyncs, flushes := 0, 0
		g, d := newDriveRig(t, 1<<20, func(o *Options) {
			o.BeforeFlush = func() { flushes++ }
			o.Disks[0].SyncFlash = func() error { localSyncs++; return nil }
		})
		flash := &device{r: g.owner}
		sector := bytes.Repeat([]byte{0xff}, 512)

		const state = 2
		for _, step := range []struct {
			at       int
			value    byte
			isCommit bool
		}{
			{0, 0xaa, true}, // the first write to a sector
			{1, 0x55, false},
			{state, 0x7f, false},
			{60, 'x', false},
			{state, 0x3f, true},
			{61, 'y', false},
		} {
			localSyncs, flushes = 0, 0
			d.set(func() { d.log = nil })
			sector[step.at] = step.value
			done := make(chan error, 1)
			flash.StartWrite(sector, 0, func(err error) { done <- err })
			must(t, <-done)

			isOnPeersDrive := d.log[len(d.log)-1] == "sync"
			if isOnPeersDrive != step.isCommit || (localSyncs > 0) != step.isCommit || (flushes > 0) != step.isCommit {
				t.Errorf("%+v: the peer's drive saw %v; %d local syncs, %d flushes", step, d.log, localSyncs, flushes)
			}
		}
		g.stop()
	})
}
