package watchdog

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
	"vmctl/vm/wait/waittest"
)

// TestMain lets the test binary act as a guard. Guards exit when a FIFO held by this process
// closes, so none outlives a killed test.
func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "guard" {
		f, err := os.OpenFile(os.Getenv("WATCHDOG_TEST_LIFELINE"), os.O_RDONLY|syscall.O_NONBLOCK, 0)
		if err != nil {
			os.Exit(98)
		}
		go func() { _, _ = io.Copy(io.Discard, f); os.Exit(99) }()
		if guard.Main(context.Background(), os.Args[2], slog.New(slog.NewTextHandler(os.Stderr, nil))) != nil {
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(runTests(m))
}

func runTests(m *testing.M) int {
	dir, err := os.MkdirTemp("", "w")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "lifeline")
	if err := errors.Join(syscall.Mkfifo(path, 0o600), os.Setenv("WATCHDOG_TEST_LIFELINE", path), os.Setenv("GORACE", "atexit_sleep_ms=0")); err != nil {
		panic(err)
	}
	hold, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		panic(err)
	}
	defer hold.Close()
	return m.Run()
}

// fakeDevice records when it was fed and when it would have fired.
type fakeDevice struct {
	mu       sync.Mutex
	timeout  time.Duration
	noWayOut bool
	opens    int
	open     bool
	fed      int64   // when the device was last fed or opened
	fired    []int64 // times at which the timeout expired
	broken   error
}

func (d *fakeDevice) Timeout() time.Duration { return d.timeout }

func (d *fakeDevice) CanDisarm() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.noWayOut
}

// configure changes the device's behavior.
func (d *fakeDevice) configure(noWayOut bool, broken error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.noWayOut, d.broken = noWayOut, broken
}

func (d *fakeDevice) Open(string) (Device, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.broken != nil {
		return nil, d.broken
	}
	d.opens++
	d.open, d.fed = true, boottime.NowNS()
	return d, nil
}

func (d *fakeDevice) Feed() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.check(boottime.NowNS())
	d.fed = boottime.NowNS()
	return d.broken
}

func (d *fakeDevice) Disarm() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.check(boottime.NowNS())
	d.open = false
	return nil
}

func (d *fakeDevice) check(now int64) {
	if end := d.fed + int64(d.timeout); d.open && now > end && (len(d.fired) == 0 || d.fired[len(d.fired)-1] != end) {
		d.fired = append(d.fired, end)
	}
}

// snapshot returns whether the device is armed, how often it was opened, and when it first fired (0
// if never).
func (d *fakeDevice) snapshot() (open bool, opens int, fired int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.check(boottime.NowNS())
	if len(d.fired) > 0 {
		fired = d.fired[0]
	}
	return d.open, d.opens, fired
}

// measureStalls starts measuring how long this process goes without running. The returned function
// stops the measurement and returns the longest stall.
func measureStalls(t *testing.T) func() time.Duration {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	longest := make(chan time.Duration, 1)
	go func() {
		worst, last := time.Duration(0), time.Now()
		for tick := time.NewTicker(5 * time.Millisecond); ctx.Err() == nil; <-tick.C {
			worst, last = max(worst, time.Since(last)-5*time.Millisecond), time.Now()
		}
		longest <- worst
	}()
	return func() time.Duration {
		cancel()
		return <-longest
	}
}

// stopTimeout is how long a failover allows for stopping a guest after its lease has expired.
const stopTimeout = 300 * time.Millisecond

// fixture is a daemon with a fake device and real guards.
type fixture struct {
	*testing.T
	dir      string
	device   *fakeDevice
	agent    *Client
	shutdown context.CancelFunc
	exited   chan error
	guests   int
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	dir, err := os.MkdirTemp("", "w") // short, because socket paths are limited in length
	if err != nil {
		t.Fatal(err)
	}
	b := &fixture{T: t, dir: dir, device: &fakeDevice{timeout: time.Second}, exited: make(chan error, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	b.shutdown = cancel
	config := DaemonConfig{
		Device:           "fake",
		Socket:           filepath.Join(dir, "keeper"),
		GuestStopTimeout: stopTimeout,
		Open:             b.device.Open,
		Log:              slog.New(slog.DiscardHandler),
	}
	listener, err := listen(config.Socket)
	if err != nil {
		t.Fatal(err)
	}
	go func() { b.exited <- runDaemon(ctx, config, listener) }()
	t.Cleanup(func() {
		cancel()
		b.agent.Close()
		b.waitForExit()
		os.RemoveAll(dir)
	})
	if b.agent, err = Dial(t.Context(), config.Socket); err != nil {
		t.Fatal(err)
	}
	return b
}

func (b *fixture) waitForExit() {
	b.Helper()
	select {
	case err := <-b.exited:
		b.exited <- nil
		if err != nil {
			b.Error(err)
		}
	case <-time.After(10 * time.Second):
		b.Error("the watchdog daemon did not exit")
	}
}

// startGuest starts a guard with a sleeping child and registers it with the daemon.
func (b *fixture) startGuest(deadline int64) *guard.Client {
	b.Helper()
	b.guests++
	path := func(name string) string { return filepath.Join(b.dir, fmt.Sprintf("%d.%s", b.guests, name)) }
	var session guard.SetsidLauncher
	client, err := guard.Start(b.Context(), os.Args[0], guard.LaunchConfig{
		Guest: guard.GuestIdentity{Name: "web", UUID: fmt.Sprint("guest-", b.guests)}, Argv: []string{"sleep", "600"},
		ConfigPath: path("json"), LogPath: path("log"), Socket: path("sock"), ExitPath: path("exit"),
		Epoch: 7, DeadlineNS: deadline,
	}, &session)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = client.KillQEMUDirectly(); session.WaitForChildren(); client.Close() })
	if s, err := b.agent.WatchGuard(b.Context(), client.LaunchConfig().ConfigPath); err != nil || s.Refused != "" {
		b.Fatalf("%+v, %v", s, err)
	}
	return client
}

func (b *fixture) guardPID(c *guard.Client) int {
	b.Helper()
	s, err := c.Status(b.Context())
	if err != nil {
		b.Fatal(err)
	}
	return s.GuardPID
}

// renew keeps renewing a 2 s lease for the given duration, as an agent does, and returns the last
// deadline.
func (b *fixture) renew(c *guard.Client, duration time.Duration) (deadline int64) {
	b.Helper()
	for end := boottime.NowNS() + int64(duration); boottime.NowNS() < end; time.Sleep(200 * time.Millisecond) {
		deadline = boottime.NowNS() + 2*second
		if err := c.RenewLease(b.Context(), 7, deadline); err != nil {
			b.Fatal(err)
		}
	}
	return deadline
}

func (b *fixture) waitUntil(what string, done func() bool) {
	b.Helper()
	waittest.Poller{Interval: 5 * time.Millisecond, Timeout: 10 * time.Second}.Until(b, what, done)
}

func (b *fixture) mustNotFire(within time.Duration) {
	b.Helper()
	time.Sleep(within) // give the device time to fire
	if _, _, fired := b.device.snapshot(); fired != 0 {
		b.Error("the host was reset")
	}
}

func (b *fixture) waitArmed(want bool) {
	b.Helper()
	b.waitUntil(fmt.Sprint("armed: ", want), func() bool { open, _, _ := b.device.snapshot(); return open == want })
}
