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
	runFaults(t, currentBinary, func(s *site) { s.must(s.FormCluster(s.t.Context())) }, []fault{
		{"the replica is written to a deleted file", "", func(s *site) string {
			u := withUserDisk(s, "db", "raw", "--protection", "restart")
			u.writePattern(s.A, 7)
			u.mustRun(s.A, "vm", "start", "db")
			s.awaitProtected(s.A, "db")
			u.mustRun(s.A, "migrate", "db")
			s.awaitProtected(s.B, "db")
			s.must(os.Remove(u.path))
			if problem := s.eventually(defaultTimeout, func() string { return u.expectPattern(u.path, "raw", 7) }); problem != "" {
				return problem
			}
			s.awaitProtected(s.B, "db")
			u.mustRun(s.B, "migrate", "db")
			return u.expectInPlace(7)
		}},
	})
}

// TestRestoreWithoutMemoryChangesNothing has admission control refuse a snapshot restore, on a host
// with memory for one running guest. The disk must stay unchanged, even after the guest's next
// start.
func TestRestoreWithoutMemoryChangesNothing(t *testing.T) {
	runFaults(t, currentBinary, func(s *site) {
		s.must(s.A.WriteAgentConfig("guest-memory: 600M\n"))
		startStandalone(s)
	}, []fault{
		{"a refused restore takes effect at the next start", "", func(s *site) string {
			u := withUserDisk(s, "db", "raw")
			u.mustRun(s.A, "vm", "start", "db")
			u.mustRun(s.A, "snapshot", "create", "db", "before")
			u.mustRun(s.A, "vm", "kill", "db")
			u.writePattern(s.A, 7)
			s.startSmallGuest(s.A, "other")
			refused := expectOutput("Nothing was changed", "snapshot", "restore", "db", "before")(s)
			u.mustRun(s.A, "vm", "kill", "other")
			u.mustRun(s.A, "vm", "start", "db")
			return cmp.Or(refused, u.expectInPlace(7))
		}},
	})
}
