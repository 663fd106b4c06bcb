//go:build long

package faults

import "testing"

// TestSATADiskReturnsToQcow2 migrates a guest away from the user's qcow2 file, and back.
func TestSATADiskReturnsToQcow2(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{{"a stopped guest", func(s *site) string {
		u := withUserDisk(s, "office", "qcow2")
		u.mustRun(s.A, "vm", "set", u.guest, "--bus", "sata")
		u.mustRun(s.A, "migrate", u.guest)
		u.awaitSourceCleanup()
		u.writePattern(s.B, 7)
		u.mustRun(s.B, "migrate", u.guest)

		return u.eventually(defaultTimeout, func() string {
			if u.show(s.A).Disks[0].Path != u.path {
				return "the file stays outdated"
			}
			return u.expectPattern(u.path, "qcow2", 7)
		})
	}}})
}
