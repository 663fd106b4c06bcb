package guard

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
)

func TestStartFailures(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		change   func(l *LaunchConfig)
		want     error
		wantText string
		reason   ExitReason
	}{
		{"expired", func(l *LaunchConfig) { l.DeadlineNS = boottime.NowNS() - 1 }, ErrPastDeadline, "get a new one and start again", ReasonExpiredBeforeStart},
		{"no program", func(l *LaunchConfig) { l.Argv = []string{"qemu-system-none"} }, nil, "qemu-system-none", ReasonStartFailed},
		{"QEMU fails", func(l *LaunchConfig) { l.Env = append(l.Env, "FAKE_EXIT=1") }, ErrGone, "cannot open disk", ReasonExited},
		{"no log", func(l *LaunchConfig) { l.LogPath = "/nonexistent/log" }, nil, "/nonexistent/log", ""},
		{"relative", func(l *LaunchConfig) { l.Socket = "guard.sock" }, nil, "absolute", ""},
		{"long socket", func(l *LaunchConfig) { l.Socket = "/" + strings.Repeat("x", 120) }, nil, "longer than 107", ""},
		{"no such directory", func(l *LaunchConfig) { l.Socket = "/nonexistent/guard.sock" }, nil, "/nonexistent", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			b := newFixture(t)
			c.change(&b.launch)
			client, err := Start(t.Context(), os.Args[0], b.launch, &b.launcher)
			if err == nil { // QEMU may fail only after Start has stopped waiting
				b.client, b.clients = client, []*Client{client}
				r := b.waitForExit()
				err = &QEMUExitedError{Record: &r}
			}
			if c.want != nil && !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.wantText) {
				t.Errorf("error %q, want %v and %q", err, c.want, c.wantText)
			}
			if r, err := readExitRecord(b.launch.ExitPath); c.reason != r.Reason {
				t.Errorf("record %+v, %v; want reason %q", r, err, c.reason)
			}
			if c.reason == ReasonExpiredBeforeStart && b.shared.ticks() != 0 {
				t.Error("QEMU was started without a lease")
			}
		})
	}
}

// A second guard is refused, because it would run a second copy of the guest.
func TestSecondGuardIsRefused(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	config, err := os.ReadFile(b.launch.ConfigPath)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Start(t.Context(), os.Args[0], b.launch, &b.launcher); !errors.Is(err, ErrRunning) {
		t.Errorf("second start: %v", err)
	}
	if now, _ := os.ReadFile(b.launch.ConfigPath); string(now) != string(config) {
		t.Error("the configuration of the running guard was replaced")
	}
	out, err := exec.Command(os.Args[0], "guard", b.launch.ConfigPath).CombinedOutput()
	if log, _ := os.ReadFile(b.launch.LogPath); err == nil || !strings.Contains(string(log), ErrRunning.Error()) {
		t.Errorf("second guard: %v: %s%s", err, out, log)
	}
	b.waitForTicks()
	if _, err := os.Stat(b.launch.ExitPath); err == nil {
		t.Error("the guard that was refused left an exit record")
	}
}

func TestRestartAfterGuardKilled(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	first := b.status()
	// SIGKILL leaves the socket, the lock file and the QMP socket behind.
	_ = syscall.Kill(first.GuardPID, syscall.SIGKILL)
	b.waitForExit()
	b.start()
	b.waitForTicks()
	if s := b.status(); s.PID == first.PID || s.LaunchID == first.LaunchID {
		t.Errorf("status of the second start: %+v", s)
	}
}

func TestLimitsAndEnvironment(t *testing.T) {
	t.Parallel()
	b := newFixture(t, "NOTIFY_SOCKET=/run/systemd/notify")
	score, nice := 250, 3
	b.launch.Limits = ProcessPriorities{OOMScoreAdj: &score, Nice: &nice}
	b.start()
	dir := "/proc/" + strconv.Itoa(b.client.QEMUPID())
	if got, _ := os.ReadFile(dir + "/oom_score_adj"); strings.TrimSpace(string(got)) != "250" {
		t.Errorf("oom_score_adj %s", got)
	}
	if got, _ := syscall.Getpriority(syscall.PRIO_PROCESS, b.client.QEMUPID()); 20-got != nice {
		t.Errorf("nice %d", 20-got)
	}
	if env, _ := os.ReadFile(dir + "/environ"); strings.Contains(string(env), "NOTIFY_SOCKET") {
		t.Error("QEMU inherited NOTIFY_SOCKET")
	}
	if info, err := os.Stat(b.launch.ConfigPath); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("configuration: %v, %v", info.Mode(), err)
	}
	if info, err := os.Stat(b.launch.Socket); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("socket: %v, %v", info.Mode(), err)
	}
}

func TestStandbyIsClaimedOnce(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.launch.Standby = true
	b.start()
	ctx := t.Context()
	if err := b.client.ActivateStandbyWithLease(ctx, 6, NoLeaseDeadline); !errors.Is(err, errStaleEpoch) {
		t.Errorf("stale claim: %v", err)
	}
	if err := b.client.RenewLease(ctx, 7, NoLeaseDeadline); !errors.Is(err, errUnclaimed) {
		t.Errorf("renewal before the claim: %v", err)
	}
	if err := b.client.AnnouncePause(ctx, 1, time.Millisecond); !errors.Is(err, errUnclaimed) {
		t.Errorf("pause before the claim: %v", err)
	}
	for { // retry if this process is delayed past the deadline
		deadline := deadlineIn(200 * time.Millisecond)
		if err := b.client.ActivateStandbyWithLease(ctx, 9, deadline); err == nil {
			break
		} else if !errors.Is(err, ErrPastDeadline) || boottime.NowNS() < deadline {
			t.Fatal(err)
		}
	}
	b.waitStopped()
	if err := b.client.RenewLease(ctx, 7, NoLeaseDeadline); !errors.Is(err, errStaleEpoch) {
		t.Errorf("renewal under the standby's epoch: %v", err)
	}
	if err := b.client.ActivateStandbyWithLease(ctx, 10, NoLeaseDeadline); !errors.Is(err, errNotStandby) {
		t.Errorf("second claim: %v", err)
	}
	if err := b.client.RenewLease(ctx, 9, NoLeaseDeadline); err != nil {
		t.Errorf("renewal: %v", err)
	}
	b.waitForTicks()
}

// startFakeGuard replies to every status request with s, and returns the configuration path.
func startFakeGuard(t *testing.T, s Status) (config string) {
	b := newFixture(t)
	l := withID(b.launch)
	if err := writeLaunch(l); err != nil {
		t.Fatal(err)
	}
	s.UUID = l.Guest.UUID
	listener, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: l.Socket, Net: "unixpacket"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			var buf [maxMessage]byte
			if n, err := conn.Read(buf[:]); err == nil {
				if r, err := decodeRequest(buf[:n]); err == nil {
					_, _ = conn.Write(s.append(appendOK(nil, r.tag)))
				}
			}
			defer conn.Close()
		}
	}()
	return l.ConfigPath
}

func TestAttachRefusesAnotherProcess(t *testing.T) {
	t.Parallel()
	start, err := startTime(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	self := Status{GuardPID: os.Getpid(), PID: os.Getpid(), StartTime: start}
	reused, other, gone := self, self, self
	reused.StartTime++
	other.GuardPID = 1
	gone.PID = 1 << 30
	for _, c := range []struct {
		name   string
		status Status
		ok     bool
		gone   bool
	}{
		{"the same", self, true, false},
		{"pid used again", reused, false, true},
		{"pid unused", gone, false, true},
		{"not the listener", other, false, false},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		client, err := Attach(ctx, startFakeGuard(t, c.status))
		cancel()
		if (err == nil) != c.ok || errors.Is(err, ErrGone) != c.gone {
			t.Errorf("%s: %v", c.name, err)
		}
		if client != nil {
			_ = client.Close()
		}
	}
	if _, err := Attach(t.Context(), filepath.Join(t.TempDir(), "none")); !errors.Is(err, ErrNoGuard) {
		t.Errorf("without configuration: %v", err)
	}
}

// A canceled Start leaves no unmanaged guest running.
func TestCanceledStartKillsQEMU(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.launch.QMPSocket += ".never" // Start waits for this socket, as it would for a slow QEMU
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		for b.shared.ticks() == 0 {
			time.Sleep(time.Millisecond)
		}
		cancel()
	}()
	if c, err := Start(ctx, os.Args[0], b.launch, &b.launcher); err == nil {
		b.clients = []*Client{c}
		t.Fatal("Start succeeded although it was canceled")
	}
	b.waitUntil("QEMU is gone", func() bool { return fileSize(b.launch.ExitPath) > 0 })
	b.launcher.WaitForChildren()
}

// noLogLauncher starts guards without redirecting their output to the guest's log, as systemd does.
type noLogLauncher struct{ *SetsidLauncher }

func (w noLogLauncher) Launch(_ context.Context, exe, config string, _ LaunchConfig) (<-chan struct{}, error) {
	return w.StartDetached(os.DevNull, exe, "guard", config)
}

func TestGuardOpensItsLog(t *testing.T) {
	b := newFixture(t)
	client, err := Start(t.Context(), b.exe, b.launch, noLogLauncher{&b.launcher})
	if err != nil {
		t.Fatal(err)
	}
	b.clients = append(b.clients, client)
	status, err := client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, fd := range []int{1, 2} {
		if path, err := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", status.GuardPID, fd)); path != b.launch.LogPath {
			t.Errorf("descriptor %d of the guard is %s: %v", fd, path, err)
		}
	}
}
