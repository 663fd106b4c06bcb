package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"syscall"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
	"vmctl/vm/watchdog"
)

const (
	device      = "/dev/watchdog"
	socket      = "/keeper"
	lease       = int64(2 * time.Second)
	observeTime = 4 * time.Second // four times the timeout of the watchdog device
)

func main() {
	log := slog.New(slog.NewTextHandler(os.Stderr, nil))
	ctx := context.Background()
	var err error
	switch {
	case len(os.Args) == 3 && os.Args[1] == "guard":
		err = guard.Main(ctx, os.Args[2], log)
	case len(os.Args) == 2 && os.Args[1] == "watchdog":
		err = watchdog.RunDaemon(ctx, watchdog.DaemonConfig{
			Device: device, Socket: socket, GuestStopTimeout: 300 * time.Millisecond, Open: watchdog.OpenAndArm, Log: log,
		})
	default:
		err = runSteps(ctx)
	}
	if err != nil {
		report("FAILED: %v", err)
		os.Exit(1)
	}
}

func report(format string, args ...any) { fmt.Printf("trial: "+format+"\n", args...) }

func runSteps(ctx context.Context) error {
	report("device %+v", watchdog.InspectDevice(device))
	daemon := exec.Command("/proc/self/exe", "watchdog")
	daemon.Stdout, daemon.Stderr = os.Stdout, os.Stderr
	if err := daemon.Start(); err != nil {
		return err
	}
	var agent *watchdog.Client
	err := retry(func() (err error) { agent, err = watchdog.Dial(ctx, socket); return err })
	if err != nil {
		return err
	}
	for _, step := range []func(context.Context, *watchdog.Client) error{testLeaseExpiry, testDisarm, testStuckGuard} {
		if err := step(ctx, agent); err != nil {
			return err
		}
	}
	return nil
}

// testLeaseExpiry lets a lease expire. The guard must freeze the guest, and the host must not be
// reset.
func testLeaseExpiry(ctx context.Context, agent *watchdog.Client) error {
	guest, err := startGuard(ctx, agent, "one")
	if err != nil {
		return err
	}
	report("armed")
	if err := renewFor(ctx, guest, observeTime); err != nil {
		return err
	}
	report("fed for %v", observeTime)
	if err := retry(func() error { return checkFrozen(ctx, guest) }); err != nil {
		return err
	}
	time.Sleep(observeTime)
	if err := checkFrozen(ctx, guest); err != nil {
		return err
	}
	report("frozen for %v", observeTime)
	return errors.Join(renewFor(ctx, guest, time.Second), guest.Kill(ctx))
}

// testDisarm waits past the device's timeout after the last guest has exited. The host must not be
// reset.
func testDisarm(ctx context.Context, agent *watchdog.Client) error {
	if err := retry(func() error { return checkArmed(ctx, agent, false) }); err != nil {
		return err
	}
	time.Sleep(observeTime)
	report("disarmed for %v, active: %v", observeTime, watchdog.InspectDevice(device).Active)
	return nil
}

// testStuckGuard stops a guard with SIGSTOP, so that only a watchdog reset can stop the guest.
func testStuckGuard(ctx context.Context, agent *watchdog.Client) error {
	guest, err := startGuard(ctx, agent, "two")
	if err != nil {
		return err
	}
	if err := renewFor(ctx, guest, time.Second); err != nil {
		return err
	}
	s, err := guest.Status(ctx)
	if err != nil {
		return err
	}
	if err := syscall.Kill(s.GuardPID, syscall.SIGSTOP); err != nil {
		return err
	}
	report("guard stopped")
	for range 200 {
		report("alive %d ms after the deadline", (boottime.NowNS()-s.Deadline)/1e6)
		time.Sleep(50 * time.Millisecond)
	}
	return errors.New("the host was not reset")
}

func startGuard(ctx context.Context, agent *watchdog.Client, name string) (*guard.Client, error) {
	guest, err := guard.Start(ctx, "/proc/self/exe", guard.LaunchConfig{
		Guest: guard.GuestIdentity{Name: name, UUID: name}, Argv: []string{"/bin/busybox", "sleep", "600"},
		ConfigPath: "/" + name + ".json", LogPath: "/" + name + ".log", Socket: "/" + name + ".sock", ExitPath: "/" + name + ".exit",
		Epoch: 1, DeadlineNS: boottime.NowNS() + lease,
	}, &guard.SetsidLauncher{})
	if err != nil {
		return nil, err
	}
	if s, err := agent.WatchGuard(ctx, guest.LaunchConfig().ConfigPath); err != nil || s.Refused != "" {
		return nil, fmt.Errorf("%s, %w", s.Refused, err)
	}
	return guest, retry(func() error { return checkArmed(ctx, agent, true) })
}

func renewFor(ctx context.Context, guest *guard.Client, duration time.Duration) error {
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		if err := guest.RenewLease(ctx, 1, boottime.NowNS()+lease); err != nil {
			return err
		}
	}
	return nil
}

func checkFrozen(ctx context.Context, guest *guard.Client) error {
	s, err := guest.Status(ctx)
	if err == nil && !s.AllThreadsStopped {
		err = errors.New("the guest runs")
	}
	return err
}

func checkArmed(ctx context.Context, agent *watchdog.Client, armed bool) error {
	s, err := agent.State(ctx)
	if err == nil && s.Armed != armed {
		err = fmt.Errorf("want armed %v: %+v", armed, s)
	}
	return err
}

func retry(done func() error) (err error) {
	for range 500 {
		if err = done(); err == nil {
			return nil
		}
		time.Sleep(10 * time.Millisecond)
	}
	return err
}
