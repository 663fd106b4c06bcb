//go:build long

package e2e

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

func TestDurableThroughEvents(t *testing.T) { checkDurableThroughEvents(t) }

func TestDurableThroughEventsWithVhost(t *testing.T) {
	checkDurableThroughEvents(t, "--cpus", "2", "--queues", "2", "--vhost")
}

// checkDurableThroughEvents cuts the owner's power after each event.
func checkDurableThroughEvents(t *testing.T, flags ...string) {
	const set = "vm set " + lab.GuestName
	events := []struct {
		name string
		do   func(b *testbed)
	}{
		{"a killed agent", func(b *testbed) {
			b.killAgent(b.A)
			b.must(b.A.StartAgent(b.t.Context()))
		}},
		{"a stopped agent", func(b *testbed) {
			b.must(b.A.SignalAgent(syscall.SIGTERM))
			b.waitForAgentExit(b.A)
			b.must(b.A.StartAgent(b.t.Context()))
		}},
		{"a migration", func(b *testbed) {
			b.cli(b.A, "migrate "+lab.GuestName)
			b.swap()
		}},
		{"a lost partner", func(b *testbed) {
			b.powerCut(b.B)
			b.waitForAlarm(b.A, "unprotected", true)
			b.waitForProgress(b.waitForRecordAfter(time.Now()))
			b.must(b.B.PowerOn(b.t.Context()))
		}},
		{"ft and back", func(b *testbed) {
			b.cli(b.A, set+" --protection ft")
			b.waitForBuffering()
			b.cli(b.A, set+" --protection resume")
		}},
		{"plain resume and back", func(b *testbed) {
			b.cli(b.A, set+" --durable=false")
			b.must(lab.Eventually(b.t.Context(), time.Minute, func() error { return checkSideTaps(b.A, 0) }))
			b.cli(b.A, set+" --durable")
		}},
		{"a snapshot and a measurement", func(b *testbed) {
			b.cli(b.A, "snapshot create "+lab.GuestName+" now")
			b.cli(b.A, "ft measure "+lab.GuestName+" --duration 5s")
		}},
	}

	b := newTestbed(t, append(flags, durableFlags...)...)
	for _, event := range events {
		t.Log("after " + event.name)
		b.waitDurable(b.A)
		event.do(b)
		b.waitDurable(b.A)
		b.expectDurableFailover(b.B, b.powerCut(b.A))
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
	}
}

// TestWhatDurableHolds counts checkpoints, which the interval alone would never cause.
func TestWhatDurableHolds(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	g := s.newShellGuest(s.lab.A, lab.GuestName, lab.GuestAddr, "--disk", "1M", "--disk", "1M", "--nic", "bridge=br0",
		"--protection", "resume", "--durable", "--interval", "3600")
	run := func(command string) {
		t.Helper()
		s.must(g.WaitForOutput(t.Context(), command+" >/dev/null 2>&1; echo $?", "0"))
	}
	sequence := func() uint64 {
		v, err := s.host.WaitForGuestState(t.Context(), time.Minute, lab.DurableInForce)
		s.must(err)
		return v.Checkpoint.Sequence
	}

	const afterMigration = "the same after a migration"
	const ping = "ping -c1 -W20 " + lab.SwitchAddr
	write := func(disk string) string { return "dd if=/dev/urandom of=/dev/" + disk + " bs=4k count=1 oflag=direct" }
	run("echo write through >/sys/block/vdb/cache_type; " + ping)

	for _, step := range []struct {
		name, command string
		want          uint64
	}{
		{"a write", write("vda") + " && " + ping, 0},
		{"its flush, and a reply", "sync /dev/vda && " + ping, 1},
		{"a flush with nothing new", "sync /dev/vda && " + ping, 0},
		{"a write without a cache", write("vdb") + " && " + ping, 1},
		{afterMigration, write("vdb") + " && " + ping, 1},
		{"a write with a cache, there", write("vda") + " && " + ping, 0},
	} {
		if step.name == afterMigration {
			s.vmctl("migrate", lab.GuestName)
			s.host, g.Host = s.lab.B, s.lab.B
			s.waitState(lab.ReplicaSynced)
		}

		before := sequence()
		run("(" + step.command + ")")
		s.must(lab.Eventually(t.Context(), 10*time.Second, func() error { // the status follows the release
			if got := sequence() - before; got != step.want {
				return fmt.Errorf("%s has caused %d checkpoints, want %d", step.name, got, step.want)
			}
			return nil
		}))
	}
}

func TestDurableWithTheLatestRelease(t *testing.T) {
	b := releasedTestbed(t)
	b.upgrade(b.A)
	b.waitSynced(b.A)

	b.cli(b.A, "vm set "+lab.GuestName+" --durable")
	b.waitDurable(b.A)
	b.expectDurableFailover(b.B, b.powerCut(b.A))
}
