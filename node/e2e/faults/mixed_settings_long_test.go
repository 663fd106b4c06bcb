//go:build long

package faults

import (
	"cmp"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestSettingsBesideTheRelease changes the same settings on both sides of a partition, first on the host with release 0.3.0.
func TestSettingsBesideTheRelease(t *testing.T) {
	release, err := lab.ThirdRelease.BuildVmctl(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	runFaults(t, currentBinary, func(s *site) {
		s.B.SetAgentBinary(release)
		s.must(s.FormCluster(t.Context()))
	}, []fault{{name: "no change is lost", reproduce: func(s *site) string {
		u := userDisk{site: s}
		u.mustRun(s.A, "ha", "timing", "4s")
		s.must(s.Partition(t.Context(), s.A, s.B))
		u.mustRun(s.B, "console", "token", "robot", "--role", "look")
		u.mustRun(s.B, "ha", "timing", "7s")
		s.restartAgent(s.A, func() {})
		for _, command := range []string{"console token robot --role operate", "ha timing 9s"} {
			if out, code := s.vmctl(s.A, strings.Fields(command)...); code == 0 || !strings.Contains(out, "0.3.0") {
				return command + " is not refused: " + out
			}
		}
		s.must(s.HealFaults(t.Context()))
		return cmp.Or(expectOutputWithin("7", defaultTimeout, "ha", "timing")(s), expectOutputWithin("robot", defaultTimeout, "console", "ls")(s),
			s.eventually(defaultTimeout, func() string { return expectSuccess("console", "token", "monitor", "--role", "look")(s) }))
	}}})
}
