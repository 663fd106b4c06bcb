package faults

import "testing"

// TestOfflineEditMigrates checks that offline migration carries over an edit that the user made to
// the disk of a stopped guest, although the replica was in sync when the guest stopped.
func TestOfflineEditMigrates(t *testing.T) {
	migrated := func(s *site, u userDisk) string {
		u.mustRun(s.A, "vm", "start", u.guest)
		s.awaitProtected(s.A, u.guest)
		u.mustRun(s.A, "vm", "kill", u.guest)
		u.writePattern(s.A, 7)
		u.mustRun(s.A, "migrate", u.guest)
		if problem := u.expectPattern(u.show(s.B).Disks[0].Path, "raw", 7); problem != "" {
			return "the edit is lost: " + problem
		}
		return ""
	}
	regress(t, formWithLongLeases, []fault{
		{"a path= file", "the edit is lost", func(s *site) string {
			return migrated(s, withUserDisk(s, "db", "raw", "--protection", "restart"))
		}},
		{"a disk that vmctl made", "the edit is lost", func(s *site) string {
			u := withRelocatedDisk(s, "web", "raw")
			u.mustRun(s.A, "vm", "set", "web", "--protection", "restart")
			return migrated(s, u)
		}},
	})
}
