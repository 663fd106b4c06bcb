//go:build long

package faults

import (
	"testing"

	"vmctl/packaging/lab"
)

// TestOnlyThePeerReturns cuts the power of the whole site. The guest boots on the peer with every
// write that it has flushed.
func TestOnlyThePeerReturns(t *testing.T) {
	compareWithRelease(t, lab.ThirdRelease, unprepared, onDrives("restart, at once", staysDown, "restart", "2s", outage(0)))
}
