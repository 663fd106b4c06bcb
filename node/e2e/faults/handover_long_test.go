//go:build long

package faults

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// TestDestinationDiesAtCommitment cuts the destination's power as soon as the source has given up the guest.
func TestDestinationDiesAtCommitment(t *testing.T) {
	for name, test := range map[string]struct {
		level string
		args  []string
	}{
		"live":      {"restart", nil},
		"post-copy": {"restart", []string{"--mode", "postcopy"}},
		"cold":      {"restart", []string{"--mode", "stop"}},
	} {
		t.Run(name, func(t *testing.T) {
			runFaults(t, formWithLease("3s"), []fault{{name: test.level, reproduce: func(s *site) string {
				g := startTallyGuest(s, s.A, "db", test.level)
				defer task.Start(s.t.Context(), func(ctx context.Context) {
					_, _ = s.A.RunVmctl(ctx, append([]string{"migrate", g.guest}, test.args...)...) // its outcome depends on the moment of the cut
				})()
				g.awaitOwnerInRecord(s.A, s.B)
				s.must(s.B.PowerCut(s.t.Context()))
				if problem := s.eventually(defaultTimeout/2, s.checkRunning(s.A, g.guest)); problem != "" {
					return problem
				}
				return cmp.Or(g.expectEveryWrite(s.A), g.lastEvent(s.A, "resume-failed").Message)
			}}})
		})
	}
}

// TestOfflineMigrationKeepsFailover checks that the replica of a stopped guest stays eligible while the guest moves to and fro.
func TestOfflineMigrationKeepsFailover(t *testing.T) {
	runFaults(t, formWithLease("4s"), []fault{{name: "restart", reproduce: func(s *site) string {
		g := startTallyGuest(s, s.A, "db", "restart")
		return g.staysEligible("offline migration", func() {
			g.mustRun(s.A, "vm", "kill", g.guest)
			g.mustRun(s.A, "migrate", g.guest)
			g.mustRun(s.B, "migrate", g.guest)
			g.mustRun(s.A, "vm", "start", g.guest)
		}) + g.expectEveryWrite(s.A)
	}}})
}

// TestDestinationOfStoppedGuestDies cuts the destination's power as soon as the source has given up a stopped guest. A guest
// without protection has no third vote, so it needs the command that the status names.
func TestDestinationOfStoppedGuestDies(t *testing.T) {
	for _, level := range []string{"restart", "none"} {
		t.Run(level, func(t *testing.T) {
			runFaults(t, formWithLease("3s"), []fault{{name: level, reproduce: func(s *site) string {
				g := startTallyGuest(s, s.A, "db", level)
				g.mustRun(s.A, "vm", "kill", g.guest)
				defer task.Start(s.t.Context(), func(ctx context.Context) {
					_, _ = s.A.RunVmctl(ctx, "migrate", g.guest) // its outcome depends on the moment of the cut
				})()
				g.awaitOwnerInRecord(s.A, s.B)
				s.must(s.B.PowerCut(s.t.Context()))
				if problem := s.eventually(defaultTimeout/2, func() string {
					if out, _ := s.vmctl(s.A, "status"); level == "none" && strings.Contains(out, "vmctl ha promote db --confirm-peer-off") {
						s.vmctl(s.A, "ha", "promote", "db", "--confirm-peer-off")
					}
					if out, code := s.vmctl(s.A, "vm", "start", g.guest); code != 0 {
						return out
					}
					return ""
				}); problem != "" {
					return problem
				}
				return g.expectEveryWrite(s.A)
			}}})
		})
	}
}

// awaitOwnerInRecord polls every millisecond, because the state after a commitment lasts only milliseconds.
func (g tallyGuest) awaitOwnerInRecord(h, owner *lab.Host) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), defaultTimeout)
	defer cancel()
	isOwner := false
	task.Every(ctx, time.Millisecond, func() {
		if status, err := h.API().HA(ctx); err == nil && len(status.Guests) == 1 && string(status.Guests[0].Owner) == owner.Name {
			isOwner = true
			cancel()
		}
	})
	if !isOwner {
		g.must(fmt.Errorf("%s does not see %s as the owner of %s", h.Name, owner.Name, g.guest))
	}
}
