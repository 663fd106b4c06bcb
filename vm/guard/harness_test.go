package guard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/wait/waittest"
)

// TestMain lets the test binary act as the helper processes. The helpers watch a FIFO, the
// lifeline, that this process holds open. If the tests are killed, the FIFO closes, and the guards
// exit and take their QEMUs with them.
func TestMain(m *testing.M) {
	var err error
	switch role := os.Getenv("GUARD_TEST_ROLE"); {
	case len(os.Args) == 3 && os.Args[1] == "guard":
		exitWithLifeline()
		err = Main(context.Background(), os.Args[2], slog.New(slog.NewTextHandler(os.Stderr, nil)))
	case role == "qemu":
		err = fakeQEMU()
	case role == "agent":
		exitWithLifeline()
		err = fakeAgent()
	case role == "busy":
		exitWithLifeline()
		for spins := uint64(0); ; spins++ { // consume a whole CPU
		}
	case role == "cutoff":
		err = printCutoff()
	case role == "starter":
		err = fakeStarter()
	default:
		os.Exit(runTests(m))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func runTests(m *testing.M) int {
	dir, err := os.MkdirTemp("", "guard")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	hold, err := newLifeline(filepath.Join(dir, "lifeline"))
	if err != nil {
		panic(err)
	}
	defer hold.Close()
	// Otherwise the race detector delays every process exit by a second.
	if err := os.Setenv("GORACE", "atexit_sleep_ms=0 "+os.Getenv("GORACE")); err != nil {
		panic(err)
	}
	return m.Run()
}

func newLifeline(path string) (*os.File, error) {
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		return nil, err
	}
	if err := os.Setenv("GUARD_TEST_LIFELINE", path); err != nil {
		return nil, err
	}
	return os.OpenFile(path, os.O_RDWR, 0)
}

func exitWithLifeline() {
	f, err := os.OpenFile(os.Getenv("GUARD_TEST_LIFELINE"), os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		os.Exit(98)
	}
	go func() {
		_, _ = io.Copy(io.Discard, f)
		os.Exit(99)
	}()
}

// fixture is one guest with its guard.
type fixture struct {
	testing.TB
	exe      string // binary for the guard and the agent
	launch   LaunchConfig
	shared   *sharedState
	client   *Client
	clients  []*Client
	launcher SetsidLauncher
}

func newFixture(t testing.TB, env ...string) *fixture {
	t.Helper()
	dir, err := os.MkdirTemp("", "g") // short, because socket paths are limited in length
	if err != nil {
		t.Fatal(err)
	}
	path := func(name string) string { return filepath.Join(dir, name) }
	b := &fixture{TB: t, exe: os.Args[0], launch: LaunchConfig{
		Guest: GuestIdentity{Name: "web", UUID: "8f2e7f70-0000-4000-8000-000000000001"},
		Argv:  []string{os.Args[0]},
		Env: append([]string{
			"GUARD_TEST_ROLE=qemu", "FAKE_GAP_US=400", "FAKE_BOARD=" + path("board"), "FAKE_QMP=" + path("qmp"),
		}, env...),
		ConfigPath: path("guard.json"), LogPath: path("log"), Socket: path("guard.sock"),
		QMPSocket: path("qmp"), ExitPath: path("exit.json"), Epoch: 7, DeadlineNS: NoLeaseDeadline,
	}}
	if b.shared, err = openSharedState(path("board")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, c := range b.clients {
			_ = c.KillQEMUDirectly()
			_ = c.Close()
		}
		b.launcher.WaitForChildren()
		if t.Failed() {
			t.Logf("log of the guest:\n%s", tail(b.launch.LogPath, 0))
		}
		_ = os.RemoveAll(dir)
	})
	return b
}

func startFixture(t testing.TB, env ...string) *fixture {
	t.Helper()
	b := newFixture(t, env...)
	b.start()
	return b
}

func (b *fixture) start() {
	b.Helper()
	client, err := Start(b.Context(), b.exe, b.launch, &b.launcher)
	if err != nil {
		b.Fatal(err)
	}
	b.client = client
	b.clients = append(b.clients, client)
}

func (b *fixture) attach() *Client {
	b.Helper()
	c, err := Attach(b.Context(), b.launch.ConfigPath)
	if err != nil {
		b.Fatal(err)
	}
	b.clients = append(b.clients, c)
	return c
}

func (b *fixture) timeoutContext() context.Context {
	ctx, cancel := context.WithTimeout(b.Context(), 15*time.Second)
	b.Cleanup(cancel)
	return ctx
}

func (b *fixture) status() Status {
	b.Helper()
	s, err := b.client.Status(b.Context())
	if err != nil {
		b.Fatal(err)
	}
	return s
}

func (b *fixture) renew(deadline int64) {
	b.Helper()
	if err := b.client.RenewLease(b.Context(), b.launch.Epoch, deadline); err != nil {
		b.Fatal(err)
	}
}

// waitUntil polls ok until it returns true, and fails the test after a timeout.
func (b *fixture) waitUntil(what string, ok func() bool) {
	b.Helper()
	waittest.Poller{Interval: time.Millisecond, Timeout: 15 * time.Second}.Until(b, what, ok)
}

// expireIn sets a lease that expires after d and returns its deadline. It retries if the test
// process was delayed until after that deadline.
func (b *fixture) expireIn(d time.Duration) (deadline int64) {
	b.Helper()
	for {
		deadline = deadlineIn(d)
		err := b.client.RenewLease(b.Context(), b.launch.Epoch, deadline)
		if err == nil {
			return deadline
		}
		if !errors.Is(err, ErrPastDeadline) || boottime.NowNS() < deadline {
			b.Fatal(err)
		}
	}
}

func (b *fixture) waitStopped() {
	b.Helper()
	b.waitUntil("guest confirmed stopped", func() bool { return b.status().AllThreadsStopped })
}

func (b *fixture) waitForTicks() {
	b.Helper()
	from := b.shared.ticks()
	b.waitUntil("guest ticks", func() bool { return b.shared.ticks() > from })
}

func (b *fixture) waitForExit() ExitRecord {
	b.Helper()
	select {
	case <-b.client.Done():
	case <-time.After(15 * time.Second):
		b.Fatal("QEMU did not exit")
	}
	r, ok := b.client.QEMUExitRecord()
	if !ok {
		return ExitRecord{PID: -1}
	}
	return r
}

// assertFrozen fails if the guest makes progress or any of its threads is not stopped.
func (b *fixture) assertFrozen() {
	b.Helper()
	before := b.shared.ticks()
	if running := runningThreads(b.TB, b.client.QEMUPID()); len(running) > 0 {
		b.Errorf("threads of a frozen QEMU are not stopped: %v", running)
	}
	time.Sleep(50 * time.Millisecond) // give a running thread time to show progress
	if after := b.shared.ticks(); after != before {
		b.Errorf("a frozen guest ticked %d times", after-before)
	}
}

func runningThreads(t testing.TB, pid int) (running []string) {
	t.Helper()
	stats, err := filepath.Glob("/proc/" + strconv.Itoa(pid) + "/task/*/stat")
	if err != nil || len(stats) == 0 {
		t.Fatalf("no threads of %d: %v", pid, err)
	}
	for _, path := range stats {
		stat, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if _, rest, _ := strings.Cut(string(stat), ") "); !strings.HasPrefix(rest, "T") {
			running = append(running, string(stat[:min(len(stat), 40)]))
		}
	}
	return running
}

func isAlive(pid int) bool {
	stat, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	_, rest, _ := strings.Cut(string(stat), ") ")
	return err == nil && !strings.HasPrefix(rest, "Z")
}

func deadlineIn(d time.Duration) int64 { return boottime.NowNS() + int64(d) }

const (
	stopSignal = syscall.SIGSTOP
	contSignal = syscall.SIGCONT
)

// memoryKB returns a memory field of /proc/PID/status in kB.
func memoryKB(t testing.TB, pid int, field string) (kB int) {
	t.Helper()
	text := procStatus(t, "/proc/"+strconv.Itoa(pid)+"/status", field)[field]
	if _, err := fmt.Sscan(text, &kB); err != nil {
		t.Fatalf("%s of %d: %q: %v", field, pid, text, err)
	}
	return kB
}
