package faults

import "testing"

// TestOfflineEditMigrates checks that offline migration carries over an edit that the user made to
// the disk of a stopped guest, although the replica was in sync when the guest stopped.
func TestOfflineEditMigrates(t *testing.T) {
	migrated := func(s *site, u userDisk) string {
		u.do(s.A, "vm", "start", u.guest)
		s.protected(s.A, u.guest)
		u.do(s.A, "vm", "kill", u.guest)
		u.write(s.A, 7)
		u.do(s.A, "migrate", u.guest)
		if wrong := u.holds(u.show(s.B).Disks[0].Path, "raw", 7); wrong != "" {
			return "the edit is lost: " + wrong
		}
		return ""
	}
	regress(t, formedWithLongLeases, []fault{
		{"a path= file", "the edit is lost", func(s *site) string {
			return migrated(s, withUserDisk(s, "db", "raw", "--protection", "restart"))
		}},
		{"a disk that vmctl made", "the edit is lost", func(s *site) string {
			u := withMovedDisk(s, "web", "raw")
			u.do(s.A, "vm", "set", "web", "--protection", "restart")
			return migrated(s, u)
		}},
	})
}
