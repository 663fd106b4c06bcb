//go:build long

package faults

import (
	"cmp"
	"os"
	"testing"
)

// TestUserDeletesTheReplica checks that the replica is recreated when the user mistakes the path=
// file of a migrated guest for a leftover and deletes it.
func TestUserDeletesTheReplica(t *testing.T) {
	provoke(t, today, func(s *site) { s.must(s.Form(s.t.Context())) }, []fault{
		{"the replica is written to a deleted file", "", func(s *site) string {
			u := withUserDisk(s, "db", "raw", "--protection", "restart")
			u.write(s.A, 7)
			u.do(s.A, "vm", "start", "db")
			s.protected(s.A, "db")
			u.do(s.A, "migrate", "db")
			s.protected(s.B, "db")
			s.must(os.Remove(u.path))
			if wrong := s.within(soon, func() string { return u.holds(u.path, "raw", 7) }); wrong != "" {
				return wrong
			}
			s.protected(s.B, "db")
			u.do(s.B, "migrate", "db")
			return u.atHome(7)
		}},
	})
}

// TestRestoreWithoutMemoryChangesNothing checks that a snapshot restore that admission control
// refuses leaves the disk unchanged, even after the next start. The host has memory for one running
// guest.
func TestRestoreWithoutRoomChangesNothing(t *testing.T) {
	provoke(t, today, func(s *site) {
		s.must(s.A.Configure("guest-memory: 600M\n"))
		alone(s)
	}, []fault{
		{"a refused restore takes effect at the next start", "", func(s *site) string {
			u := withUserDisk(s, "db", "raw")
			u.do(s.A, "vm", "start", "db")
			u.do(s.A, "snapshot", "create", "db", "before")
			u.do(s.A, "vm", "kill", "db")
			u.write(s.A, 7)
			s.small(s.A, "other")
			refused := says("Nothing was changed", "snapshot", "restore", "db", "before")(s)
			u.do(s.A, "vm", "kill", "other")
			u.do(s.A, "vm", "start", "db")
			return cmp.Or(refused, u.atHome(7))
		}},
	})
}
