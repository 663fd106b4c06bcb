//go:build long

package faults

import (
	"cmp"
	"slices"
	"testing"
)

// restoredRange is where the guest writes. It is less than half of its disk, which a restore therefore patches.
const restoredRange = 8 << 20

// expectCheapRestore restores a guest that writes until the restore pauses it. It stays paused afterwards, as it was in the snapshot.
func (u userDisk) expectCheapRestore(beforeRestore func(), flags ...string) string {
	u.t.Helper()
	u.mustRun(u.A, "vm", "pause", u.guest)
	u.takeBaseSnapshot(u.A, "base")
	want := u.hashFile(u.imagePath(u.A))
	u.mustRun(u.A, "vm", "unpause", u.guest)
	beforeRestore()

	owner, _ := u.awaitRoles()
	u.awaitWrites(owner)
	path := u.imagePath(owner)
	isRestored := false
	problem := u.expectPartialRead(func() {
		u.mustRun(owner, slices.Concat([]string{"snapshot", "restore", u.guest, "base"}, flags)...)
		isRestored = u.hashFile(path) == want
		u.mustRun(owner, "vm", "unpause", u.guest)
	})
	if problem != "" || !isRestored {
		return cmp.Or(problem, "the disk differs from the snapshot")
	}

	u.awaitWrites(owner)
	return u.expectCopiesEqual()
}

func TestRestoreOfAWritingGuest(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{
		{name: "its state is saved", reproduce: func(s *site) string {
			u := startWritingGuest(s, "saved", restoredRange)
			defer u.remove()
			return u.expectCheapRestore(func() {})
		}},
		{name: "its state is discarded after a migration", reproduce: func(s *site) string {
			u := startWritingGuest(s, "migrated", restoredRange)
			defer u.remove()
			migrate := func() { u.resyncAfter(func() { u.mustRun(s.A, "migrate", u.guest) }) }
			return u.expectCheapRestore(migrate, "--discard-current")
		}},
	})
}
