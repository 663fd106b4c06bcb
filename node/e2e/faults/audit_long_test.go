//go:build long

package faults

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// TestAuditAndS3WithOlderPeer checks audit events and S3 backup targets in a mixed-version cluster.
// Host b runs the latest release and is upgraded in the last case.
func TestAuditAndS3WithOlderPeer(t *testing.T) {
	t.Setenv("SUDO_USER", "anna")
	release, err := lab.LatestRelease.Binary(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	var place, ca string
	provoke(t, today, func(s *site) {
		s.B.Upgrade(release)
		s.must(s.Form(s.t.Context()))
		place, ca = s.strictS3(true, "the-token")
		s.small(s.A, "here", "--protection", "resume", "--disk", "1M")
		s.small(s.B, "there")
		s.protected(s.A, "here")
	}, []fault{
		{"a change that the older node carries out", "", func(s *site) string {
			return works("vm", "pause", "there")(s) + s.eventWith(s.A, "there", "sudo user anna", "/pause")
		}},
		{"a change that the older node forwards", "", func(s *site) string {
			s.vmctl(s.B, "vm", "set", "here", "--autostart")
			return s.eventWith(s.A, "here", "sudo user anna", "on node b")
		}},
		{"a bucket that the older node cannot open", "", func(s *site) string {
			s.awsEnv("AWS_SESSION_TOKEN=the-token")
			return says("until it is upgraded", "backup", "place", "add", "cloud", place, "--ca-file", ca)(s) + works("backup", "run", "here")(s)
		}},
		{"the bucket after the upgrade", "", func(s *site) string {
			s.restart(s.B, func() { s.B.Upgrade(today) })
			return s.within(time.Minute, func() string {
				if out, _ := s.vmctl(s.B, "backup", "place", "ls"); !strings.Contains(out, "ready") {
					return out
				}
				return ""
			})
		}},
	})
}
