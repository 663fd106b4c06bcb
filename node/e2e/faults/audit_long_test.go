//go:build long

package faults

import (
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestAuditAndS3WithOlderPeer checks audit events and S3 backup targets in a mixed-version cluster.
// Host b runs the latest release and is upgraded in the last case.
func TestAuditAndS3WithOlderPeer(t *testing.T) {
	t.Setenv("SUDO_USER", "anna")
	release, err := lab.SecondRelease.BuildVmctl(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	var target, ca string
	runFaults(t, currentBinary, func(s *site) {
		s.B.SetAgentBinary(release)
		s.must(s.FormCluster(s.t.Context()))
		target, ca = s.serveStrictS3(true, "the-token")
		s.startSmallGuest(s.A, "here", "--protection", "resume", "--disk", "1M")
		s.startSmallGuest(s.B, "there")
		s.awaitProtected(s.A, "here")
	}, []fault{
		{"a change that the older node carries out", "", func(s *site) string {
			return expectSuccess("vm", "pause", "there")(s) + s.expectEvent(s.A, "there", "sudo user anna", "/pause")
		}},
		{"a change that the older node forwards", "", func(s *site) string {
			s.vmctl(s.B, "vm", "set", "here", "--autostart")
			return s.expectEvent(s.A, "here", "sudo user anna", "on node b")
		}},
		{"a bucket that the older node cannot open", "", func(s *site) string {
			s.setAWSEnv("AWS_SESSION_TOKEN=the-token")
			return expectOutput("until it is upgraded", "backup", "place", "add", "cloud", target, "--ca-file", ca)(s) + expectSuccess("backup", "run", "here")(s)
		}},
		{"the bucket after the upgrade", "", func(s *site) string {
			s.restartAgent(s.B, func() { s.B.SetAgentBinary(currentBinary) })
			return s.eventually(time.Minute, func() string {
				if out, _ := s.vmctl(s.B, "backup", "place", "ls"); !strings.Contains(out, "ready") {
					return out
				}
				return ""
			})
		}},
	})
}
