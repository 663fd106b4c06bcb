//go:build long

package faults

import (
	"cmp"
	"strings"
	"testing"
)

// TestSATADiskDoesNotReturnToQcow2 migrates a guest away from the user's qcow2 file, and back.
func TestSATADiskDoesNotReturnToQcow2(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{{"a stopped guest", func(s *site) string {
		u := withUserDisk(s, "office", "qcow2")
		u.mustRun(s.A, "vm", "set", u.guest, "--bus", "sata")
		u.mustRun(s.A, "migrate", u.guest)
		u.awaitSourceCleanup()
		u.writePattern(s.B, 7)
		u.mustRun(s.B, "migrate", u.guest)

		problem := u.eventually(defaultTimeout, func() string {
			if !strings.Contains(u.mustRun(s.A, "events"), u.path+" is outdated") {
				return "no event says that the file is outdated"
			}
			return ""
		})
		file := u.show(s.A).Disks[0]
		if file.Format != "raw" {
			return "the disk is qcow2 again"
		}
		return cmp.Or(problem, u.expectPattern(file.Path, "raw", 7))
	}}})
}
