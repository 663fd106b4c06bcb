package run

import (
	"context"
	"errors"
	"log/slog"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/run/runtest"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/guard"
)

func TestMain(m *testing.M) { runtest.RunTestsOrActAsGuard(m) }

// TestAgentBacksUpStoppedGuard checks that the agent kills a guest whose guard is stopped and
// cannot freeze it, within the time that a failover allows. The agent also kills the guard, whose
// socket the next guard needs.
func TestAgentBacksUpStoppedGuard(t *testing.T) {
	t.Parallel()
	t.Run("renewed", func(t *testing.T) { t.Parallel(); stoppedGuard(t, true) })
	t.Run("never renewed", func(t *testing.T) { t.Parallel(); stoppedGuard(t, false) })
}

// leaseLeft is long enough for the test to stop the guard before the deadline. Otherwise the guard
// would freeze the guest.
const leaseLeft = 3 * time.Second

// launchedGuard reports deadline as that of its launch.
type launchedGuard struct {
	vm.Guard
	deadline int64
}

func (g launchedGuard) LaunchConfig() guard.LaunchConfig {
	launch := g.Guard.LaunchConfig()
	launch.DeadlineNS = g.deadline
	return launch
}

// stoppedGuard lets the lease begin once the guard runs, because a launch on a busy host can outlast it.
func stoppedGuard(t *testing.T, renewed bool) {
	path := runtest.ShortTempDir(t)
	client := runtest.StartGuard(t, guard.LaunchConfig{
		ConfigPath: path("json"), LogPath: path("log"), Socket: path("sock"),
		ExitPath: path("exit"), Epoch: 3, DeadlineNS: guard.NoLeaseDeadline,
	})
	status, err := client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	g := statetest.NewGuest(t, "a")
	g.SetOwner("a", 3)
	runner := &Runner{
		Core: &statetest.FakeLeaseCore{}, Journal: g.EventFixture.Journal,
		Log:        slog.New(slog.DiscardHandler),
		WatchGuard: func(guard.LaunchConfig) func() { return func() {} },
	}
	deadline := boottime.NowNS() + int64(leaseLeft)
	var launched vm.Guard = client
	if !renewed {
		if err := client.RenewLease(t.Context(), 3, deadline); err != nil {
			t.Fatal(err)
		}
		launched = launchedGuard{client, deadline}
	}
	stop := runner.ForwardLeaseToGuard(g.Guest, launched, 3)
	defer stop()
	if renewed {
		g.RenewLease(ha.RenewLease{Epoch: 3, Deadline: ha.Time(deadline)})
		for s := status; s.Deadline != deadline; time.Sleep(time.Millisecond) {
			if s, err = client.Status(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := syscall.Kill(status.GuardPID, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Kill(status.GuardPID, syscall.SIGCONT) }()
	disableKernelTimers(t, status.GuardPID)
	select {
	case <-client.QEMUExited():
	case <-time.After(10 * time.Second):
		t.Fatal("a guest whose guard is stopped still runs after its lease expired")
	}
	t.Logf("killed %v after the deadline", time.Duration(boottime.NowNS()-deadline))
	if boottime.NowNS() < deadline {
		t.Error("killed before the deadline")
	}
	stop() // waits until the guard has been killed too
	attachCtx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := guard.Attach(attachCtx, path("json")); !errors.Is(err, guard.ErrGone) {
		t.Errorf("the stopped guard still exists: %v", err)
	}
	g.EventFixture.WantAlarmsAndNotifications(t, "a guard that does not freeze", nil, []string{"web/guard-failed"})
}

// disableKernelTimers makes a guard behave like one of release 0.3.0, whose guest the kernel does not stop.
func disableKernelTimers(t *testing.T, pid int) {
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(pidfd)
	for number := range 64 {
		if fd, err := unix.PidfdGetfd(pidfd, number, 0); err == nil {
			_, _ = unix.IoctlSetInt(fd, unix.PERF_EVENT_IOC_DISABLE, 0), unix.Close(fd) // other kinds of descriptors refuse
		}
	}
}

// TestLateGuardKeepsFrozenGuest checks that a frozen guest is not killed when its guard answers
// late, as on an overloaded host.
func TestLateGuardKeepsFrozenGuest(t *testing.T) {
	t.Parallel()
	path := runtest.ShortTempDir(t)
	client := runtest.StartGuard(t, guard.LaunchConfig{
		ConfigPath: path("json"), LogPath: path("log"), Socket: path("sock"),
		ExitPath: path("exit"), Epoch: 3, DeadlineNS: boottime.NowNS() + int64(leaseLeft),
	})
	status, err := client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	g := statetest.NewGuest(t, "a")
	g.SetOwner("a", 3)
	runner := &Runner{
		Core: &statetest.FakeLeaseCore{}, Journal: g.EventFixture.Journal,
		Log:        slog.New(slog.DiscardHandler),
		WatchGuard: func(guard.LaunchConfig) func() { return func() {} },
	}
	defer runner.ForwardLeaseToGuard(g.Guest, client, 3)()
	for _, pid := range []int{status.GuardPID, client.QEMUPID()} {
		if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
	}
	late := time.Duration(status.Deadline-boottime.NowNS()) + guardGrace + 5*guardStatusTimeout
	select {
	case <-client.QEMUExited():
		t.Error("a frozen guest was killed, because its guard answered late")
	case <-time.After(late):
	}
	if err := syscall.Kill(status.GuardPID, syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	if s, err := client.Status(t.Context()); err != nil || !s.Frozen {
		t.Errorf("%+v, %v; want a frozen guest", s, err)
	}
	g.EventFixture.WantAlarmsAndNotifications(t, "a late guard", nil, nil)
}

// TestArmedLeaseIsShorter checks that the first lease from a new witness can shorten the deadline
// that a former witness granted. This must work even if the guard missed the unlimited deadline
// that applied in between.
func TestArmedLeaseIsShorter(t *testing.T) {
	t.Parallel()
	path, short, long := runtest.ShortTempDir(t), boottime.NowNS()+int64(time.Minute), boottime.NowNS()+int64(time.Hour)
	client := runtest.StartGuard(t, guard.LaunchConfig{
		ConfigPath: path("json"), LogPath: path("log"), Socket: path("sock"), ExitPath: path("exit"), Epoch: 3, DeadlineNS: long,
	})
	g := statetest.NewGuest(t, "a")
	runner := &Runner{Core: &statetest.FakeLeaseCore{}, Log: slog.New(slog.DiscardHandler)}
	for _, c := range []struct {
		arm  uint64
		want int64
	}{{0, long}, {1, short}} {
		if err := runner.renew(t.Context(), g.Guest, client, statetest.StateFields{Epoch: 3, Deadline: short, Arm: c.arm}.State(), long); err != nil {
			t.Fatal(err)
		}
		if s, err := client.Status(t.Context()); err != nil || s.Deadline != c.want {
			t.Errorf("arm %d: %+v, %v, want the deadline %d", c.arm, s, err, c.want)
		}
	}
}

// countingGuard counts the queries of its status.
type countingGuard struct {
	vm.Guard
	queries int
}

func (*countingGuard) Done() <-chan struct{} { return nil }

func (*countingGuard) LaunchConfig() guard.LaunchConfig { return guard.LaunchConfig{DeadlineNS: 1} }

func (g *countingGuard) Status(context.Context) (guard.Status, error) {
	g.queries++
	return guard.Status{}, guard.ErrGone
}

// A guard that is asked has 100 ms to answer, or its guest is killed.
func TestGuardIsNotQuestionedWhileItsLeaseLasts(t *testing.T) {
	for deadline, want := range map[int64]int{boottime.NowNS() + int64(time.Hour): 0, guard.NoLeaseDeadline: 0, 1: 1} {
		bubbletest.Test(t, func(t *testing.T) {
			client, runner := new(countingGuard), &Runner{WatchGuard: func(guard.LaunchConfig) func() { return func() {} }}
			stop := runner.ForwardLeaseToAdoptedGuard(statetest.NewGuest(t, "a").Guest, client, guard.Status{Epoch: 3, Deadline: deadline})
			<-time.After(time.Minute)
			if stop(); client.queries != want {
				t.Errorf("with the deadline %d, the guard was asked %d times, want %d", deadline, client.queries, want)
			}
		})
	}
}
