//go:build long

package faults

import (
	"cmp"
	"context"
	"fmt"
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
			runFaults(t, currentBinary, formWithLease("3s"), []fault{{name: test.level, reproduce: func(s *site) string {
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
