//go:build long

package e2e

import (
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestPostcopy migrates a guest by post-copy at the protection levels none, restart and resume. The
// guest must lose no work, and none of its memory may remain on the source.
func TestPostcopy(t *testing.T) {
	// Use a tmpfs with huge pages. There, filling one missing page by post-copy must not make the
	// rest of its huge page read as zeroes.
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "none"}, prepare: func(l *lab.Lab) error { return l.MountHugePageTmpfsOnNodes(1 << 30) }})
	owner, other := b.A, b.B
	for _, level := range []string{"none", "restart", "resume"} {
		_, err := owner.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", level)
		b.must(err)
		began := time.Now()
		m, err := owner.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{Mode: api.MovePostcopy}, func(api.Migration) error { return nil })
		b.must(err)
		if m.SentBytes < 4<<20 || m.SentBytes > 200<<20 {
			t.Errorf("%s: %d bytes of memory are reported as sent", level, m.SentBytes)
		}
		runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), other.Name, began, 10*time.Second)
		b.must(err)
		runPeriods := b.recorder.GuestRunPeriods()
		before := runPeriods[len(runPeriods)-2]
		if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep != before.LastStep+1 {
			t.Errorf("%s: the guest was restarted or lost work: %+v, then %+v", level, before, runPeriod)
		}
		t.Logf("%s: migrated in %v, downtime %v", level, time.Since(began).Round(time.Millisecond), runPeriod.FirstSeen.Sub(before.LastSeen).Round(time.Millisecond))
		b.expectEvent(other, "memory-arrived")
		if leftovers := postcopySourceFiles(owner); len(leftovers) > 0 {
			t.Errorf("%s: leftover files %v on %s", level, leftovers, owner.Name)
		}
		b.must(lab.Eventually(t.Context(), 30*time.Second, func() error { return b.checkMigrated(owner, other, level) }))
		owner, other = other, owner
	}
}

// postcopySourceFiles returns the RAM files that a host retains for guests it has migrated by
// post-copy.
func postcopySourceFiles(h *lab.Host) []string {
	leftovers, _ := filepath.Glob(filepath.Join(h.GuestRAMDir(), "*-*.*-*")) // the pattern is valid
	return leftovers
}
