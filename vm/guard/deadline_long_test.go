//go:build long

package guard

import (
	"bufio"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// `make bench-guard` sets these flags to check the freeze latency over about 120 deadlines. By
// default the test runs each scenario a few times and does not check latency.
var (
	deadlineTrials = flag.Int("deadline.n", 2, "how many deadlines to pass in each situation")
	deadlineClaim  = flag.Duration("deadline.claim", 0, "fail if a guest ticks longer than this after its deadline; 0: no claim")
)

// agentFailures lists the ways the agent can fail before the lease expires. The KillOnLeaseExpiry policy kills
// the guest, so that scenario needs a new guest for each deadline.
var agentFailures = []struct {
	name      string
	isolation LeaseExpiryPolicy
	inject    func(b *fixture, agent int) error
}{
	{"stopped (SIGSTOP)", FreezeOnLeaseExpiry, func(_ *fixture, agent int) error { return syscall.Kill(agent, stopSignal) }},
	{"killed (SIGKILL)", FreezeOnLeaseExpiry, func(_ *fixture, agent int) error { return syscall.Kill(agent, syscall.SIGKILL) }},
	{"paged out", FreezeOnLeaseExpiry, (*fixture).pageOut},
	{"killed (SIGKILL)", KillOnLeaseExpiry, func(_ *fixture, agent int) error { return syscall.Kill(agent, syscall.SIGKILL) }},
}

// TestLastTick measures how long a busy guest runs past its deadline while two busy loops per CPU
// compete with it.
func TestLastTick(t *testing.T) {
	lines := []string{fmt.Sprintf("%-18s %-9s %4s %8s %8s %8s %8s", "the agent was", "isolation", "n", "min", "median", "p99", "max")}
	defer func() {
		t.Log("last guest tick after the deadline in ms, " + strconv.Itoa(runtime.NumCPU()) + " processors\n" + strings.Join(lines, "\n"))
	}()
	startCPULoad(t)
	for _, s := range agentFailures {
		var b *fixture
		var late []int64
		for range *deadlineTrials {
			if b == nil || s.isolation == KillOnLeaseExpiry {
				b = startWithOwnBinaries(t, s.isolation)
			}
			deadline := b.expireAfterFailure(s.inject)
			late = append(late, b.shared.lastTick()-deadline)
		}
		slices.Sort(late)
		n := len(late)
		lines = append(lines, fmt.Sprintf("%-18s %-9s %4d %8s %8s %8s %8s",
			s.name, s.isolation, n, ms(late[0]), ms(late[n/2]), ms(late[n*99/100]), ms(late[n-1])))
		if *deadlineClaim > 0 && late[n-1] > int64(*deadlineClaim) {
			t.Errorf("the agent was %s: the guest ticked until %v after its deadline", s.name, time.Duration(late[n-1]))
		}
	}
}

// startWithOwnBinaries starts a guest whose guard and agents each run from their own copy of the
// test binary.
func startWithOwnBinaries(t *testing.T, i LeaseExpiryPolicy) *fixture {
	t.Helper()
	b := newFixture(t, "FAKE_GAP_US=0")
	b.launch.Isolation = i
	b.exe = copyTestBinary(t)
	b.start()
	b.exe = copyTestBinary(t)
	return b
}

func ms(ns int64) string { return strconv.FormatFloat(float64(ns)/1e6, 'f', 3, 64) }

// expireAfterFailure lets an agent renew the lease, injects a failure into the agent, and returns
// the deadline at which the guest was stopped.
func (b *fixture) expireAfterFailure(inject func(*fixture, int) error) int64 {
	b.Helper()
	shared := b.agentState()
	shared.Deadline.Store(0)
	agent, _ := b.runRole("agent")
	defer func() { _ = agent.Process.Kill(); _ = agent.Wait() }()
	b.waitUntil("renewal", func() bool { return shared.Deadline.Load() != 0 })
	b.waitForTicks()
	if err := inject(b, agent.Process.Pid); err != nil {
		b.Fatal(err)
	}
	if b.launch.Isolation == KillOnLeaseExpiry {
		if r := b.waitForExit(); r.Reason != ReasonKilledAtExpiry {
			b.Errorf("%+v", r)
		}
		return shared.Deadline.Load()
	}
	var s Status
	b.waitUntil("the guest is stopped", func() bool { s = b.status(); return s.AllThreadsStopped })
	if s.Deadline < shared.Deadline.Load() {
		b.Errorf("frozen by deadline %d, the agent was granted %d", s.Deadline, shared.Deadline.Load())
	}
	b.assertFrozen()
	return s.Deadline
}

// pageOut stops the agent, so that its pages stay evicted until the deadline, and pages it out. It
// also checks that the guard cannot be paged out.
func (b *fixture) pageOut(agent int) error {
	if err := syscall.Kill(agent, stopSignal); err != nil {
		return err
	}
	guard := b.status().GuardPID
	agentHad, guardHad := memoryKB(b.TB, agent, "RssFile"), memoryKB(b.TB, guard, "VmRSS")
	if err := errors.Join(pageOut(agent), pageOut(guard)); err != nil {
		return err
	}
	agentHas, guardHas := memoryKB(b.TB, agent, "RssFile"), memoryKB(b.TB, guard, "VmRSS")
	b.Logf("resident after page-out: the agent's program %d kB of %d, the guard %d of %d", agentHas, agentHad, guardHas, guardHad)
	if agentHas > agentHad/2 {
		b.Error("the agent was not paged out")
	}
	if guardHas < guardHad*9/10 {
		b.Error("the guard was paged out")
	}
	return nil
}

// copyTestBinary returns the path of a copy of the test binary. The kernel does not page out file
// pages that another process also maps.
func copyTestBinary(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "program")
	data, err := os.ReadFile(os.Args[0])
	if err == nil {
		err = os.WriteFile(path, data, 0o700)
	}
	if err == nil {
		var file *os.File
		if file, err = os.Open(path); err == nil {
			err = errors.Join(file.Sync(), file.Close()) // leave no dirty pages
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// pageOut evicts a process's memory with MADV_PAGEOUT: all file pages, and anonymous pages if the
// host has swap.
func pageOut(pid int) error {
	fd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	maps, err := os.Open("/proc/" + strconv.Itoa(pid) + "/maps")
	if err != nil {
		return err
	}
	defer maps.Close()
	for lines := bufio.NewScanner(maps); lines.Scan(); {
		var from, to uintptr
		if _, err := fmt.Sscanf(lines.Text(), "%x-%x", &from, &to); err != nil || strings.Contains(lines.Text(), "[v") {
			continue
		}
		iov := [2]uintptr{from, to - from}
		// The call fails for locked memory, which is expected for the guard.
		_, _, _ = syscall.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(fd), uintptr(unsafe.Pointer(&iov)), 1, unix.MADV_PAGEOUT, 0, 0)
	}
	return nil
}

// startCPULoad runs two busy loops per CPU until the test ends.
func startCPULoad(t *testing.T) {
	t.Helper()
	for range 2 * runtime.NumCPU() {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), "GUARD_TEST_ROLE=busy")
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	}
}
