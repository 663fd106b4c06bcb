//go:build long

package kvm

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/specs"
)

// storageSteps are the steps that -kvm.storage selects.
var storageSteps = []step{
	storageStep("a VLAN on a bond", (*site).checkBondedUplink),
	storageStep("a late write on NFS", (*site).checkLateWrite),
	storageStep("a replica on NFS", (*site).checkReplicaOnNFS),
	storageStep("shared NFS: migrations and a power cut", (*site).checkSharedMigrations),
	storageStep("shared NFS: lost by the owner", (*site).checkSharedLostByOwner),
	storageStep("shared NFS: lost by both hosts", (*site).checkSharedLostByBoth),
}

const (
	// writerImage is the disk of the guest files/writer.S.
	writerImage = "/inner/writer.raw"
	diskTimeout = 5 * time.Second
)

// site is the lab of one storage step.
type site struct{ *pair }

// storageStep returns a step that runs in a lab of its own, and so depends on no other step. The
// hosts are powered off until run calls FormCluster.
func storageStep(name string, run func(*site)) step {
	return step{name, func(p *pair) {
		// Each agent has its own mount namespace, which must see later mounts and unmounts.
		p.must(unix.Mount("", "/", "", unix.MS_SHARED, ""))
		l, err := lab.New(p.Context(), "/inner/vmctl", p.Logf)
		p.must(err)
		s := &site{&pair{Lab: l, T: p.T, suiteCtx: p.suiteCtx, owner: l.A, peer: l.B}}
		s.Cleanup(func() { s.must(l.Close()) })
		defer func() {
			if s.Failed() {
				s.dumpLogs()
				dumpBlockedThreads()
			}
		}()
		l.Accel = "kvm"
		for _, h := range s.nodes() {
			s.must(h.WriteAgentConfig(fmt.Sprintf("disk-timeout: %v\n", diskTimeout)))
		}
		run(s)
	}}
}

// dumpBlockedThreads prints the kernel stack of each thread in uninterruptible sleep, which shows what
// waits for dead storage.
func dumpBlockedThreads() {
	threads, _ := filepath.Glob("/proc/[0-9]*/task/*") // the pattern is valid
	for _, thread := range threads {
		stat, _ := os.ReadFile(thread + "/stat") // the thread may have exited
		if name, _, blocked := strings.Cut(string(stat), " D "); blocked {
			stack, _ := os.ReadFile(thread + "/stack")
			fmt.Printf("--- blocked thread %s at %s\n%s", name, thread, stack)
		}
	}
}

func (s *site) nodes() []*lab.Host { return []*lab.Host{s.A, s.B} }

// shell runs a script in the emulated host, and returns its output. It also works in a cleanup.
func (s *site) shell(format string, args ...any) string {
	s.Helper()
	script := fmt.Sprintf(format, args...)
	out, err := exec.CommandContext(s.suiteCtx, "sh", "-ec", script).CombinedOutput()
	if err != nil {
		s.Fatalf("%s: %v: %s", script, err, out)
	}
	return string(out)
}

// cli runs a vmctl command that must succeed, and returns its output.
func (s *site) cli(h *lab.Host, line string) string {
	s.Helper()
	out, err := h.RunVmctl(s.Context(), strings.Fields(line)...)
	s.must(err)
	return out
}

// await waits until condition returns nil. It polls slowly, because each poll takes CPU time from
// the agents.
func (s *site) await(condition func() error) {
	s.Helper()
	s.must(lab.Eventually(s.Context(), time.Minute, func() error {
		err := condition()
		if err != nil {
			time.Sleep(150 * time.Millisecond)
		}
		return err
	}))
}

// awaitGuest waits until the owner reports a state of the guest that meets condition.
func (s *site) awaitGuest(condition func(api.VM) error) (v api.VM) {
	s.Helper()
	s.await(func() (err error) {
		if v, err = s.owner.GetTestGuest(s.Context()); err != nil {
			return err
		}
		return condition(v)
	})
	return v
}

// awaitProtected waits until the owner reports that its guests would survive its failure.
func (s *site) awaitProtected() {
	s.Helper()
	s.await(func() error {
		status, err := s.owner.API().Status(s.Context())
		if err == nil && !status.Protected {
			err = errors.New(status.Summary)
		}
		return err
	})
}

// awaitAlarm waits until an alarm is raised or cleared, and returns the text of a raised one.
func (s *site) awaitAlarm(h *lab.Host, kind string, raised bool) (text string) {
	s.Helper()
	s.await(func() error {
		status, err := h.API().Status(s.Context())
		if err != nil {
			return err
		}
		i := slices.IndexFunc(status.Node.Alarms, func(a api.Alarm) bool { return a.Kind == kind })
		if raised != (i >= 0) {
			return fmt.Errorf("want %s raised=%t on %s, got %+v", kind, raised, h.Name, status.Node.Alarms)
		}
		if raised {
			text = status.Node.Alarms[i].Text
		}
		return nil
	})
	return text
}

// startWriter creates the guest files/writer.S on the owner, and waits until it writes and is
// protected. The flags must include a first disk with image=writerImage, and the protection level.
func (s *site) startWriter(flags string) {
	s.Helper()
	began := time.Now()
	out := s.cli(s.owner, "--output json vm create "+lab.GuestName+" --memory 32M --firmware bios --display none --cpu "+specs.BaselineCPU+" --start "+flags)
	s.must(json.Unmarshal([]byte(out), &s.vm))
	s.expectWritingOn(s.owner, "creation", began)
	s.awaitProtected()
}

var writerReport = regexp.MustCompile(`[BWE][0-9a-f]{4}\n`)

// These letters start the lines that the guest sends to its serial port.
const reportBoot, reportWrite, reportError = 'B', 'W', 'E'

// reports returns the sector numbers in the guest's reports of one kind on the given hosts.
func (s *site) reports(kind byte, hosts ...*lab.Host) (sectors []string) {
	for _, h := range hosts {
		log := lab.ReadFileFrom(filepath.Join(h.StateDir(), "guests", s.vm.UUID, "serial.log"), 0)
		for _, line := range writerReport.FindAllString(string(log), -1) {
			if line[0] == kind {
				sectors = append(sectors, line[1:5])
			}
		}
	}
	return sectors
}

// expectWritingOn waits for the guest's next acknowledged write on h, logs the time since the event,
// and records h as the owner.
func (s *site) expectWritingOn(h *lab.Host, event string, since time.Time) {
	s.Helper()
	before := len(s.reports(reportWrite, h))
	s.await(func() error {
		if len(s.reports(reportWrite, h)) <= before {
			return fmt.Errorf("%s: the guest does not write on %s", event, h.Name)
		}
		return nil
	})
	s.Logf("%s: the guest writes on %s after %v", event, h.Name, time.Since(since).Round(100*time.Millisecond))
	if h != s.owner {
		s.owner, s.peer = s.peer, s.owner
	}
}

// expectBoots checks how often the guest has booted, that it has seen no I/O error, and that each
// boot found all the writes that were acknowledged before it.
func (s *site) expectBoots(want int) {
	s.Helper()
	if boots := s.reports(reportBoot, s.A, s.B); len(boots) != want {
		s.Fatalf("want %d boots, got boots at the sectors %v", want, boots)
	}
	if failed := s.reports(reportError, s.A, s.B); len(failed) > 0 {
		s.Fatalf("the guest saw I/O errors at the sectors %v", failed)
	}
	written := map[string]bool{}
	for _, sector := range s.reports(reportWrite, s.A, s.B) {
		if written[sector] {
			s.Fatalf("sector 0x%s was written twice: an acknowledged write was lost, or the guest ran on both hosts", sector)
		}
		written[sector] = true
	}
}

// expectNoWriteLost restarts the guest, which then reads back everything that it has written.
func (s *site) expectNoWriteLost() {
	s.Helper()
	boots, began := len(s.reports(reportBoot, s.A, s.B)), time.Now()
	s.cli(s.owner, "vm kill "+lab.GuestName)
	s.cli(s.owner, "vm start "+lab.GuestName)
	s.expectWritingOn(s.owner, "restart", began)
	s.expectBoots(boots + 1)
}
