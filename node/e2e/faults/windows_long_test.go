//go:build long

package faults

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// formWithLease returns a preparation whose lease outlasts a reboot of the owner.
func formWithLease(length string) func(*site) {
	return func(s *site) {
		s.must(s.FormCluster(s.t.Context()))
		s.mustVmctl(s.A, "ha", "timing", length)
	}
}

// staysEligible calls change, waits until the guest writes and is protected again, and checks that host b has never seen
// its replica outdated meanwhile.
func (g tallyGuest) staysEligible(what string, change func()) string {
	g.t.Helper()
	outdated := 0
	stopWatching := task.Start(g.t.Context(), func(ctx context.Context) {
		task.Every(ctx, 5*time.Millisecond, func() {
			if status, err := g.B.API().HA(ctx); err == nil && len(status.Guests) == 1 && status.Guests[0].Outdated {
				outdated++
			}
		})
	})
	defer stopWatching()
	change()
	g.awaitTally(g.A)
	g.awaitProtected(g.A, g.guest)
	if stopWatching(); outdated > 0 {
		return fmt.Sprintf("%s: the replica was outdated in %d samples; ", what, outdated)
	}
	if resync := g.show(g.A).Replica.Resync; strings.HasSuffix(what, "image") && resync.ComparedBytes-resync.HoleBytes >= 8<<20 {
		return fmt.Sprintf("%s: the guest has waited for the comparison of its new disk: %+v; ", what, resync)
	}
	return ""
}

func (g tallyGuest) command(args ...string) func() { return func() { g.mustRun(g.A, args...) } }

// whileStopped returns a change that runs a command between a kill and a start of the guest.
func (g tallyGuest) whileStopped(args ...string) func() {
	return func() {
		g.mustRun(g.A, "vm", "kill", g.guest)
		g.mustRun(g.A, args...)
		g.mustRun(g.A, "vm", "start", g.guest)
	}
}

// awaitNewQEMU calls end, and waits until the guest runs in another process on host a.
func (g tallyGuest) awaitNewQEMU(end func(pid int)) {
	pid := g.show(g.A).PID
	end(pid)
	g.must(lab.Eventually(g.t.Context(), defaultTimeout, func() error {
		if v, err := g.A.API().VM(g.t.Context(), g.guest); err != nil || v.State != "running" || v.PID == pid {
			return fmt.Errorf("%s has not restarted: %v", g.guest, err)
		}
		return nil
	}))
}

// TestReplicaStaysEligible checks that no start and no change of a guest outdates its replica.
func TestReplicaStaysEligible(t *testing.T) {
	var faults []fault
	for level, other := range map[string]string{"restart": "resume", "resume": "restart", "ft": "restart"} {
		faults = append(faults, fault{level, func(s *site) (problem string) {
			g := startTallyGuest(s, s.A, "db", level)
			defer g.mustRun(s.A, "vm", "rm", g.guest, "--force")
			withContent := "image=" + s.writeFile("content.raw", strings.Repeat("1\x00", 4<<20))
			for _, step := range []struct {
				what   string
				change func()
			}{
				{"start", g.whileStopped("vm", "set", g.guest, "--hotplug")},
				{"crash", func() { g.awaitNewQEMU(func(pid int) { s.must(lab.SignalProcess(pid, syscall.SIGKILL)) }) }},
				{"reboot", func() { g.awaitNewQEMU(func(int) { s.reboot(s.A, func() {}) }) }},
				{"growth", g.command("vm", "disk", "resize", g.guest, "disk0", "+8M")},
				{"hot-plugged disk", g.command("vm", "disk", "add", g.guest, "8M")},
				{"removed disk", g.whileStopped("vm", "disk", "rm", g.guest, "disk1", "--delete")},
				{"added disk", g.whileStopped("vm", "disk", "add", g.guest, "4M")},
				{"slow link", g.command("vm", "set", g.guest, "--resync-rate", "3M")}, // the copy takes seconds, like that of a real image
				{"hot-plugged image", g.command("vm", "disk", "add", g.guest, withContent)},
				{"fast link", g.command("vm", "set", g.guest, "--resync-rate", "0")},
				{"added image", g.whileStopped("vm", "disk", "add", g.guest, withContent)},
				{"restart of the agent", func() { s.must(errors.Join(s.A.KillAgent(), s.A.StartAgent(s.t.Context()))) }},
				{"growth under the next agent", g.command("vm", "disk", "resize", g.guest, "disk0", "+8M")},
				{"other level", g.command("vm", "set", g.guest, "--protection", other)},
				{"former level", g.command("vm", "set", g.guest, "--protection", level)},
			} {
				problem += g.staysEligible(step.what, step.change)
			}
			g.mustRun(s.A, "vm", "verify", g.guest)
			return problem
		}})
	}
	runFaults(t, formWithLease("10s"), faults)
}

// TestOwnerDiesAfterChange cuts the owner's power as soon as a command has returned. The guest has no checkpoint yet, or one
// that undoes no reply, so it must keep every write.
func TestOwnerDiesAfterChange(t *testing.T) {
	for name, test := range map[string]struct {
		level  string
		change func(tallyGuest) func()
	}{
		"start":  {"resume", func(g tallyGuest) func() { return g.whileStopped("vm", "disk", "add", g.guest, "4M") }},
		"growth": {"restart", func(g tallyGuest) func() { return g.command("vm", "disk", "resize", g.guest, "disk0", "+8M") }},
	} {
		t.Run(name, func(t *testing.T) {
			runFaults(t, formWithLease("4s"), []fault{{name: test.level, reproduce: func(s *site) string {
				g := startTallyGuest(s, s.A, "db", test.level)
				test.change(g)()
				s.must(s.A.PowerCut(s.t.Context()))
				if problem := s.eventually(defaultTimeout/2, s.checkRunning(s.B, g.guest)); problem != "" {
					return problem
				}
				if strings.Contains(s.mustVmctl(s.B, "events", "--vm", g.guest), "resumed here") { // the cut came after the first checkpoint
					return expectSequenceAbove(g, firstSequenceOfSecondRun)
				}
				return cmp.Or(g.expectEveryWrite(s.B), g.lastEvent(s.B, "resume-failed").Message)
			}}})
		})
	}
}

// firstSequenceOfSecondRun is below the checkpoints of a guest's second run, because each run reserves a block of numbers.
const firstSequenceOfSecondRun = 4096

func expectSequenceAbove(g tallyGuest, limit uint64) string {
	text := g.lastEvent(g.B, "guest-resumed").Message
	_, rest, _ := strings.Cut(text, "from checkpoint ")
	var sequence uint64
	if _, err := fmt.Sscan(strings.ReplaceAll(rest, ",", " "), &sequence); err != nil || sequence <= limit {
		return "a checkpoint of the earlier run was resumed: " + text
	}
	return ""
}

// TestStartBesideRelease checks that a guest starts and grows while its partner runs the latest release.
func TestStartBesideRelease(t *testing.T) {
	runMixedPair(t, []fault{{name: "resume", reproduce: func(s *site) string {
		g := startTallyGuest(s, s.A, "db", "resume")
		for _, change := range []func(){g.whileStopped("vm", "disk", "add", g.guest, "4M"), g.command("vm", "disk", "resize", g.guest, "disk0", "+8M")} {
			change()
			g.awaitTally(s.A)
			s.awaitProtected(s.A, g.guest)
		}
		g.mustRun(s.A, "vm", "verify", g.guest)
		return ""
	}}})
}

// TestFailoverThatBootsFreesTheCheckpoint checks that the memory of a checkpoint does not stay beside that of a booted guest.
func TestFailoverThatBootsFreesTheCheckpoint(t *testing.T) {
	runFaults(t, formWithLease("2s"), []fault{{name: "resume", reproduce: func(s *site) string {
		g := startTallyGuest(s, s.A, "db", "resume")
		g.mustRun(s.A, "vm", "set", g.guest, "--recovery", "restart")
		s.must(s.A.PowerCut(s.t.Context()))
		if problem := s.eventually(defaultTimeout/2, s.checkRunning(s.B, g.guest)); problem != "" {
			return problem
		}
		left, err := filepath.Glob(filepath.Join(s.B.GuestRAMDir(), g.uuid+"-*"))
		if s.must(err); len(left) > 0 {
			return fmt.Sprint("the replica has left ", left)
		}
		return ""
	}}})
}
