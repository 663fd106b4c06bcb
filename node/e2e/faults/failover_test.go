//go:build long

package faults

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestFailovers checks that a guest resumes although its bridge appears late, that repeated
// failovers retain only the configured number of diverged disks, and that an in-sync replica takes
// over after an outage of all hosts.
func TestFailovers(t *testing.T) {
	regressFirstRelease(t, formWithProtectedGuest, []fault{
		{"a bridge that comes late costs the guest its memory", "guest-started", func(s *site) string {
			s.ip(s.A, "link add till0 type bridge")
			s.startSmallGuest(s.A, "till", "--protection", "resume", "--nic", "bridge=till0")
			s.awaitProtected(s.A, "till")
			s.must(s.A.PowerCut(s.t.Context()))
			time.Sleep(5 * time.Second) // let host b attempt the resume without the bridge
			s.ip(s.B, "link add till0 type bridge")
			timeout := defaultTimeout
			if s.isRelease() { // the released vmctl has stopped retrying the resume by now
				timeout /= 6
			}
			if problem := s.eventually(timeout, s.checkRunning(s.B, "till")); problem != "" {
				s.vmctl(s.B, "vm", "start", "till") // as the user would
			}
			problem := expectOutputLacks("guest-started", "events", "--vm", "till")(s)
			s.must(s.A.PowerOn(s.t.Context()))
			s.awaitProtected(s.B, "there")
			return problem
		}},
		{"five copies are kept, where two were asked for", "5 copies", func(s *site) string {
			for _, h := range []*lab.Host{s.B, s.A, s.B, s.A, s.B} {
				time.Sleep(2 * time.Second) // the release reports the guest as protected before the peer knows
				s.must(h.PowerCut(s.t.Context()))
				other := s.A
				if h == s.A {
					other = s.B
				}
				s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
					v, err := other.API().VM(s.t.Context(), "there")
					if err == nil && (v.Owner != other.Name || v.State != "running") {
						err = fmt.Errorf("there is %s on %s: %s", v.State, v.Owner, v.Reason)
					}
					return err
				}))
				s.must(h.PowerOn(s.t.Context()))
				s.awaitProtected(other, "there")
			}
			return s.eventually(defaultTimeout, func() string {
				out, _ := s.vmctl(s.A, "vm", "kept", "there")
				if copies := strings.Count(out, "kept-epoch-"); copies > 2 {
					return fmt.Sprintf("%d copies: %s", copies, out)
				}
				return ""
			})
		}},
		{"an outage of all hosts leaves a guest off whose replica was in sync", "there is", func(s *site) string {
			ctx := s.t.Context()
			v, err := s.A.API().VM(ctx, "there")
			s.must(err)
			owner, other := s.A, s.B
			if v.Owner != s.A.Name {
				owner, other = s.B, s.A
			}
			s.must(s.Witness.PowerCut(ctx))
			s.must(owner.PowerCut(ctx))
			time.Sleep(9 * time.Second) // let the peer persist that it is waiting on the unreachable owner
			s.must(other.PowerCut(ctx))
			s.must(other.PowerOn(ctx))
			s.must(s.Witness.PowerOn(ctx))
			return s.eventually(2*defaultTimeout, s.checkRunning(other, "there"))
		}},
	})
}
