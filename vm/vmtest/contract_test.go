package vmtest_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
	"vmctl/vm/wait/waittest"
)

// The tests in this file run against both the stand-in and the real QEMU, guard and image tools.

var discard = slog.New(slog.DiscardHandler)

var eventually = waittest.Poller{Interval: 10 * time.Millisecond, Timeout: time.Minute}

// TestMain acts as a guard when the test binary is started as one.
func TestMain(m *testing.M) {
	if len(os.Args) != 3 || os.Args[1] != "guard" {
		os.Exit(m.Run())
	}

	err := guard.Main(context.Background(), os.Args[2], discard)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// target is a host with the files of one guest, which has no disk.
type target struct {
	*testing.T
	platform vm.Platform
	request  vm.StartRequest
}

func forEachTarget(t *testing.T, test func(target)) {
	t.Run("stand-in", func(t *testing.T) {
		t.Parallel()
		agent := new(vmtest.Site).NewHost("a").NewAgent(boottime.Boot{})
		test(newTarget(t, agent.Platform(discard), vm.Host{}))
	})

	t.Run("real", func(t *testing.T) {
		t.Parallel()
		needtest.QEMU(t)
		program, err := os.Executable()
		if err != nil {
			t.Fatal(err)
		}
		host, err := vm.ProbeHost(specs.AccelTCG)
		if err != nil {
			t.Fatal(err)
		}

		launcher := &guard.SetsidLauncher{}
		t.Cleanup(launcher.WaitForChildren)
		platform := vm.NewPlatform(program, launcher, discard)
		platform.DirtyPageMode = nil
		platform.Network = vmtest.NoTaps{}
		test(newTarget(t, platform, host))
	})
}

func newTarget(t *testing.T, platform vm.Platform, host vm.Host) target {
	dir, err := os.MkdirTemp("", "vm") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	spec := specs.Spec{Name: "web", Memory: 32 * specs.MiB, GuestAgent: new(false)}.WithDefaults(host)
	layout := vm.NewLayout(dir+"/s", dir+"/r", dir+"/m", spec.UUID)
	g := target{t, platform, vm.StartRequest{Spec: spec, Layout: layout, Host: host, Epoch: 2, DeadlineNS: guard.NoLeaseDeadline}}
	g.must(vm.CreateGuestFiles(t.Context(), spec, layout, host, nil, nil, nil))
	return g
}

func (g target) must(err error) {
	g.Helper()
	if err != nil {
		g.Fatal(err)
	}
}

func (g target) wantError(what string, err, want error) {
	g.Helper()
	if err == nil || (want != nil && !errors.Is(err, want)) {
		g.Errorf("%s: got the error %v, want %v", what, err, want)
	}
}

func (g target) start(options vm.StartOptions) *vm.Machine {
	g.Helper()
	request := g.request
	request.Options = options
	m, err := vm.Start(g.Context(), g.platform, request)
	g.must(err)

	g.Cleanup(func() {
		_ = g.platform.Guards().KillUnresponsive(context.Background(), request.Layout.GuardConfigPath()) // it may have exited
		_ = m.Close()
		_ = m.Guard().Close()
	})
	return m
}

func (g target) wantState(m *vm.Machine, want vm.RunState) {
	g.Helper()
	state, err := m.RunState(g.Context())
	if err != nil || state != want {
		g.Errorf("the state is %s (%v), want %s", state, err, want)
	}
}

func (g target) status(of vm.Guard) guard.Status {
	g.Helper()
	status, err := of.Status(g.Context())
	g.must(err)
	return status
}

func (g target) attach() (vm.Guard, error) {
	return g.platform.Guards().Attach(g.Context(), g.request.Layout.GuardConfigPath())
}

func TestRunStates(t *testing.T) {
	forEachTarget(t, func(g target) {
		m := g.start(vm.StartOptions{})
		events, cancel := m.Events()
		defer cancel()
		g.wantState(m, vm.StateRunning)

		g.must(m.Pause(g.Context()))
		g.wantState(m, vm.StatePaused)
		event := <-events
		if event.Kind != vm.EventRunState || event.State != vm.StatePaused {
			g.Errorf("the event of the pause is %+v", event)
		}

		g.must(m.Unpause(g.Context()))
		g.must(m.Reset(g.Context()))
		g.wantState(m, vm.StateRunning)

		_, err := vm.Start(g.Context(), g.platform, g.request)
		g.wantError("a second start", err, vm.ErrRunning)
	})
}

func TestExits(t *testing.T) {
	for name, test := range map[string]struct {
		end    func(context.Context, *vm.Machine) error
		reason vm.ExitReason
	}{
		"kill":      {func(ctx context.Context, m *vm.Machine) error { return m.Kill(ctx) }, vm.ExitStopped},
		"signal":    {func(_ context.Context, m *vm.Machine) error { return m.Guard().KillQEMUDirectly() }, vm.ExitCrashed},
		"terminate": {func(ctx context.Context, m *vm.Machine) error { return m.Guard().Terminate(ctx, time.Minute) }, vm.ExitSignaled},
	} {
		t.Run(name, func(t *testing.T) {
			forEachTarget(t, func(g target) {
				m := g.start(vm.StartOptions{})
				g.must(test.end(g.Context(), m))
				<-m.Done()

				exit, _ := m.Exited()
				if exit.Reason != test.reason {
					g.Errorf("the exit is %+v, want %s", exit, test.reason)
				}
				g.wantState(m, vm.StateStopped)
			})
		})
	}
}

func TestLease(t *testing.T) {
	forEachTarget(t, func(g target) {
		ctx, lease := g.Context(), g.start(vm.StartOptions{}).Guard()
		inAnHour := boottime.NowNS() + int64(time.Hour)
		g.wantError("an earlier epoch", lease.RenewLease(ctx, 1, inAnHour), nil)
		g.wantError("a later epoch", lease.RenewLease(ctx, 3, inAnHour), nil)
		g.wantError("a past deadline", lease.RenewLease(ctx, 2, boottime.NowNS()), guard.ErrPastDeadline)
		g.wantError("the claim of a running guest", lease.ActivateStandbyWithLease(ctx, 2, inAnHour), nil)

		eventually.Until(g.T, "a short lease is accepted", func() bool {
			return lease.RenewLease(ctx, 2, boottime.NowNS()+int64(100*time.Millisecond)) == nil
		})
		eventually.Until(g.T, "the guest is frozen", func() bool { return g.status(lease).Frozen })

		g.must(lease.RenewLease(ctx, 2, inAnHour))
		g.must(lease.RenewLease(ctx, 2, inAnHour-1))
		status := g.status(lease)
		if status.Frozen || status.Deadline != inAnHour || status.Epoch != 2 {
			g.Errorf("after the renewals, the status is %+v", status)
		}
	})
}

func TestGuardEndsThePauseOfALostAgent(t *testing.T) {
	forEachTarget(t, func(g target) {
		ctx, m := g.Context(), g.start(vm.StartOptions{})
		g.must(m.AnnouncePause(ctx, 1, time.Minute))
		g.wantError("a second pause", m.AnnouncePause(ctx, 2, time.Minute), nil)
		isAborted, err := m.EndPause(ctx, 1)
		if err != nil || isAborted {
			g.Errorf("the pause is aborted: %t (%v)", isAborted, err)
		}
		g.wantError("a used ID", m.AnnouncePause(ctx, 1, time.Minute), nil)

		lost, err := g.attach()
		g.must(err)
		g.must(lost.AnnouncePause(ctx, 2, time.Minute))
		g.must(m.StopCPUs(ctx))
		g.must(lost.Close())
		eventually.Until(g.T, "the guest runs", func() bool {
			state, err := m.RunState(ctx)
			return err == nil && state == vm.StateRunning
		})
	})
}

func TestAdoption(t *testing.T) {
	forEachTarget(t, func(g target) {
		_, err := g.attach()
		g.wantError("before the start", err, guard.ErrNoGuard)

		former := g.start(vm.StartOptions{})
		g.must(errors.Join(former.Pause(g.Context()), former.Close(), former.Guard().Close()))
		adopted, err := g.attach()
		g.must(err)
		defer adopted.Close()

		m := vm.NewMachine(g.platform, g.request.Spec, g.request.Layout, adopted)
		g.must(m.ReconnectToRunningQEMU(g.Context()))
		defer m.Close()
		g.wantState(m, vm.StatePaused)

		g.must(m.Kill(g.Context()))
		eventually.Until(g.T, "the guard is gone", func() bool {
			_, err := g.attach()
			return errors.Is(err, guard.ErrGone)
		})
	})
}

func TestResumeInAStandby(t *testing.T) {
	forEachTarget(t, func(g target) {
		ctx, source := g.Context(), g.start(vm.StartOptions{})
		g.must(source.Pause(ctx))
		state, err := source.SaveDevices(ctx)
		g.must(err)
		g.must(source.Kill(ctx))

		standby := g.start(vm.StartOptions{Incoming: true})
		inAnHour := boottime.NowNS() + int64(time.Hour)
		g.wantError("a renewal before the claim", standby.Guard().RenewLease(ctx, 2, inAnHour), nil)
		g.wantError("a claim in an earlier epoch", standby.Guard().ActivateStandbyWithLease(ctx, 1, inAnHour), nil)

		g.must(standby.LoadDeviceState(ctx, state, g.request.Layout.RAMPath()))
		g.wantState(standby, vm.StatePaused)
		g.must(standby.Guard().ActivateStandbyWithLease(ctx, 3, inAnHour))
		g.must(standby.ResumeCPUs(ctx))
		g.wantState(standby, vm.StateRunning)

		status := g.status(standby.Guard())
		if status.Standby || status.Epoch != 3 {
			g.Errorf("after the claim, the status is %+v", status)
		}
	})
}

func TestRawImage(t *testing.T) {
	forEachTarget(t, func(g target) {
		dir := filepath.Dir(g.request.Layout.State)
		file := vm.DiskFile{Path: filepath.Join(dir, "disk.raw"), Format: specs.FormatRaw}
		content := bytes.Repeat([]byte("data"), 1024)
		g.must(errors.Join(os.WriteFile(file.Path, content, 0o600), os.Truncate(file.Path, 1<<20)))
		tool := disk.QEMUImg{Path: g.request.Host.QEMUImg}

		info, err := g.platform.Images().Inspect(g.Context(), tool, file)
		if err != nil || info.VirtualSize != 1<<20 || info.Format != specs.FormatRaw {
			g.Errorf("the image is %+v (%v)", info, err)
		}

		client, exited, err := g.platform.Images().Open(g.Context(), tool, file, filepath.Join(dir, "nbd"), false)
		g.must(err)
		read := make([]byte, len(content))
		_, err = client.ReadAt(read, 0)
		if err != nil || !bytes.Equal(read, content) || client.Size() != 1<<20 {
			g.Errorf("the export of %d bytes has other data (%v)", client.Size(), err)
		}
		g.must(errors.Join(client.Close(), <-exited))
	})
}
