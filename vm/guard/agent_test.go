package guard

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
)

// fakeAgent runs as a separate process. It attaches to a guard, optionally begins a pause, and
// renews the lease until it is killed or stopped.
func fakeAgent() error {
	ctx := context.Background()
	c, err := Attach(ctx, os.Getenv("AGENT_CONFIG"))
	if err != nil {
		return err
	}
	b, err := openSharedState(os.Getenv("AGENT_BOARD"))
	if err != nil {
		return err
	}
	if os.Getenv("AGENT_PAUSE") != "" {
		if err := c.AnnouncePause(ctx, 1, time.Minute); err != nil {
			return err
		}
	}
	fmt.Println("ready")
	for {
		deadline := boottime.NowNS() + int64(300*time.Millisecond)
		if err := c.RenewLease(ctx, c.LaunchConfig().Epoch, deadline); err == nil {
			b.Deadline.Store(deadline)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// fakeStarter stands in for a test process. It starts a guard that must exit when this process
// dies.
func fakeStarter() error {
	l, err := readLaunch(os.Getenv("AGENT_CONFIG"))
	if err != nil {
		return err
	}
	hold, err := newLifeline(l.ConfigPath + ".lifeline")
	if err != nil {
		return err
	}
	defer hold.Close()
	c, err := Start(context.Background(), os.Args[0], l, &SetsidLauncher{})
	if err != nil {
		return err
	}
	s, err := c.Status(context.Background())
	if err != nil {
		return err
	}
	fmt.Println(s.GuardPID, s.PID)
	select {}
}

// runRole starts the test binary as the named helper process, and returns the command and its first
// line of output.
func (b *fixture) runRole(role string, env ...string) (*exec.Cmd, string) {
	b.Helper()
	cmd := exec.Command(b.exe)
	cmd.Env = append(os.Environ(), append(env, "GUARD_TEST_ROLE="+role,
		"AGENT_CONFIG="+b.launch.ConfigPath, "AGENT_BOARD="+b.launch.ConfigPath+".board")...)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		b.Fatalf("%s process: %v", role, err)
	}
	return cmd, strings.TrimSpace(line)
}

func (b *fixture) agentState() *sharedState {
	b.Helper()
	board, err := openSharedState(b.launch.ConfigPath + ".board")
	if err != nil {
		b.Fatal(err)
	}
	return board
}

// The guard freezes the guest at the deadline even if the agent is dead or stopped.
func TestGuardFreezesWithoutAgent(t *testing.T) {
	t.Run("killed", func(t *testing.T) {
		t.Parallel()
		b := startFixture(t)
		agent, _ := b.runRole("agent")
		shared := b.agentState()
		b.waitUntil("renewal", func() bool { return shared.Deadline.Load() != 0 })
		_ = agent.Process.Kill()
		b.checkFrozenAtDeadline(shared)
	})
	t.Run("stopped", func(t *testing.T) {
		t.Parallel()
		b := startFixture(t)
		agent, _ := b.runRole("agent")
		shared := b.agentState()
		b.waitUntil("renewal", func() bool { return shared.Deadline.Load() != 0 })
		_ = agent.Process.Signal(stopSignal)
		b.checkFrozenAtDeadline(shared)
		pid := b.status().PID
		_ = agent.Process.Signal(contSignal)
		b.waitForTicks()
		if s := b.status(); s.PID != pid {
			t.Errorf("the thawed guest has PID %d, was %d", s.PID, pid)
		}
	})
}

// checkFrozenAtDeadline waits for the freeze and compares it with the last deadline granted to the
// agent.
func (b *fixture) checkFrozenAtDeadline(shared *sharedState) {
	b.Helper()
	b.waitStopped()
	deadline := shared.Deadline.Load()
	if s := b.status(); s.Deadline < deadline {
		b.Errorf("guard has deadline %d, the agent was granted %d", s.Deadline, deadline)
	}
	b.assertFrozen()
	last := b.shared.lastTick()
	b.Logf("last tick %v after the deadline, stop sent after %v",
		time.Duration(last-b.status().Deadline), time.Duration(b.status().LastFreezeLatencyNS))
}

// No guard or fake QEMU outlives a killed test binary.
func TestNothingOutlivesAKilledTest(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	if err := writeLaunch(withID(b.launch)); err != nil {
		t.Fatal(err)
	}
	starter, line := b.runRole("starter")
	var guardPID, qemuPID int
	if _, err := fmt.Sscan(line, &guardPID, &qemuPID); err != nil {
		t.Fatal(err)
	}
	if !isAlive(guardPID) || !isAlive(qemuPID) {
		t.Fatal("guard or QEMU does not run")
	}
	_ = starter.Process.Kill()
	b.waitUntil("guard and QEMU are gone", func() bool { return !isAlive(guardPID) && !isAlive(qemuPID) })
}

func withID(l LaunchConfig) LaunchConfig {
	l.ID = "test"
	return l
}

// KillUnresponsive kills a stopped guard, which could never freeze its QEMU, along with that QEMU.
func TestKillUnresponsive(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	status := b.status()
	if err := syscall.Kill(status.GuardPID, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := Attach(short, b.launch.ConfigPath); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("attach to a stopped guard: %v", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath); err != nil {
		t.Fatal(err)
	}
	if isAlive(status.PID) {
		t.Error("QEMU is still running")
	}
	if _, err := Attach(t.Context(), b.launch.ConfigPath); !errors.Is(err, ErrGone) {
		t.Errorf("attach afterwards: %v", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath); !errors.Is(err, ErrGone) {
		t.Errorf("second kill: got %v, want ErrGone", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath+".none"); !errors.Is(err, ErrNoGuard) {
		t.Errorf("kill of a nonexistent guard: got %v, want ErrNoGuard", err)
	}
}
