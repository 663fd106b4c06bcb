//go:build long

package faults

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// awaitEvent returns "" once a host has recorded an event of the guest.
func (g tallyGuest) awaitEvent(h *lab.Host, kind string) string {
	return g.eventually(defaultTimeout, func() string {
		if g.lastEvent(h, kind).Kind == "" {
			return h.Name + " has no event " + kind
		}
		return ""
	})
}

// TestSourceOfUnprotectedGuestDies checks that the guest keeps every write, and that the source keeps its disks.
func TestSourceOfUnprotectedGuestDies(t *testing.T) {
	runFaults(t, formWithStallingQEMU, []fault{
		{"the guest is rolled back, and the only disk with its writes is deleted", func(s *site) string {
			g := startTallyGuest(s, s.A, "db", "none")
			g.duringRounds(g.cutSource)
			problem := g.expectEveryWrite(s.B)
			s.must(s.A.PowerOn(s.t.Context()))
			if problem != "" {
				return problem
			}
			return g.awaitEvent(s.A, "disks-kept")
		}},
	})
}

// TestSourceDiesBeforeFirstRound checks that a guest with protection restart fails over while its memory is first copied.
func TestSourceDiesBeforeFirstRound(t *testing.T) {
	runFaults(t, formWithStallingQEMU, []fault{
		{"the guest stays down", func(s *site) string {
			g := startTallyGuest(s, s.A, "db", "restart")
			ram, err := os.OpenFile(filepath.Join(s.A.GuestRAMDir(), g.uuid+".ram"), os.O_WRONLY, 0)
			s.must(err)
			_, err = io.CopyN(io.NewOffsetWriter(ram, 4<<20), rand.Reader, 24<<20) // memory that the guest does not use, and that takes 24 s to copy
			s.must(errors.Join(err, ram.Close()))
			defer g.migrateInBackground("--max-bandwidth", "1M")()
			s.eventually(10*time.Second, func() string {
				if r := g.show(s.A).Replica; r == nil || !r.Bootable {
					return "the replica is not bootable"
				}
				return ""
			})
			if v := g.show(s.A); v.Protection.Level != "resume" || v.Checkpoint != nil {
				s.t.Fatalf("the migration is not in its first round: %+v", v)
			}
			s.must(s.A.PowerCut(s.t.Context()))
			if problem := s.eventually(defaultTimeout/4, s.checkRunning(s.B, g.guest)); problem != "" {
				return problem
			}
			return g.expectEveryWrite(s.B)
		}},
	})
}

// TestAbortedMigrationKeepsReplicaInSync checks that a guest with protection restart can fail over at every moment of
// a migration that is canceled, and that it can be migrated afterwards.
func TestAbortedMigrationKeepsReplicaInSync(t *testing.T) {
	runFaults(t, formWithStallingQEMU, []fault{
		{"the replica is outdated at the start and at the end", func(s *site) string {
			g, outdated := startTallyGuest(s, s.A, "db", "restart"), 0
			stopWatching := task.Start(s.t.Context(), func(ctx context.Context) {
				task.Every(ctx, time.Millisecond, func() {
					if status, err := s.A.API().HA(ctx); err == nil && status.Guests[0].Outdated {
						outdated++
					}
				})
			})
			g.duringRounds(func() string { return "" })
			problem := s.eventually(defaultTimeout/4, func() string {
				if left, _ := filepath.Glob(filepath.Join(s.B.GuestRAMDir(), g.uuid+"*")); len(left) > 0 {
					return fmt.Sprintf("the peer still has the last round: %v", left)
				}
				return ""
			})
			s.awaitProtected(s.A, g.guest)
			if stopWatching(); outdated > 0 {
				return fmt.Sprintf("the replica was outdated in %d samples", outdated)
			}
			g.mustRun(s.A, "migrate", g.guest)
			s.awaitProtected(s.B, g.guest)
			g.mustRun(s.B, "migrate", g.guest)
			return cmp.Or(problem, g.expectEveryWrite(s.A), expectOutputLacks("disks-kept", "events", "--vm", g.guest)(s))
		}},
	})
}

// runMixedPair runs cases on a pair whose host b has the latest release.
func runMixedPair(t *testing.T, faults []fault) {
	release := buildLatestRelease(t)
	runFaults(t, func(s *site) {
		s.B.SetAgentBinary(release)
		formWithStallingQEMU(s)
	}, faults)
}

// TestMigrationWithTheLatestRelease migrates a guest of each level to the latest release and back.
func TestMigrationWithTheLatestRelease(t *testing.T) {
	var cases []fault
	for _, level := range []string{"none", "restart", "resume"} {
		cases = append(cases, fault{name: level, reproduce: func(s *site) string {
			g := startTallyGuest(s, s.A, "db-"+level, level)
			g.mustRun(s.A, "migrate", g.guest)
			g.awaitTally(s.B)
			if level != "none" {
				s.awaitProtected(s.B, g.guest)
			}

			g.mustRun(s.B, "migrate", g.guest)
			return g.expectEveryWrite(s.A)
		}})
	}

	runMixedPair(t, cases)
}
