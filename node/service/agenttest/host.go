package agenttest

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// Hypervisor launches fakeQEMUs. A test sets the hooks while no guest is starting or stopping.
type Hypervisor struct {
	OnLaunch      func() error // may delay or fail a launch
	OnPowerButton func() bool  // reports whether the guest shuts down, which it does by default

	mu       sync.Mutex
	launched []*fakeQEMU
}

func (h *Hypervisor) launch(_ context.Context, config guard.LaunchConfig) (vm.Guard, error) {
	if h.OnLaunch != nil {
		if err := h.OnLaunch(); err != nil {
			return nil, err
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	q := &fakeQEMU{hypervisor: h, config: config, exited: make(chan struct{}), events: make(chan qmp.Event)}
	h.launched = append(h.launched, q)
	return q, nil
}

func (h *Hypervisor) dial(_ context.Context, socket string) (vm.Monitor, error) {
	for _, q := range h.running() {
		if filepath.Dir(q.config.Socket) == filepath.Dir(socket) {
			return q, nil
		}
	}
	return nil, os.ErrNotExist
}

// Running returns the number of QEMUs that have not exited.
func (h *Hypervisor) Running() int { return len(h.running()) }

func (h *Hypervisor) running() (list []*fakeQEMU) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, q := range h.launched {
		if _, exited := q.QEMUExitRecord(); !exited {
			list = append(list, q)
		}
	}
	return list
}

// fakeQEMU is the guard and the monitor of a guest without disks or protection.
type fakeQEMU struct {
	vm.Guard   // nil; such a guest needs only the methods below
	hypervisor *Hypervisor
	config     guard.LaunchConfig
	events     chan qmp.Event

	exitOnce sync.Once
	record   guard.ExitRecord // set before exited is closed
	exited   chan struct{}
}

func (q *fakeQEMU) exit(signal syscall.Signal) error {
	q.exitOnce.Do(func() {
		q.record.Signal = int(signal)
		close(q.events)
		close(q.exited)
	})
	return nil
}

func (q *fakeQEMU) QEMUExitRecord() (guard.ExitRecord, bool) {
	select {
	case <-q.exited:
		return q.record, true
	default:
		return guard.ExitRecord{}, false
	}
}

func (q *fakeQEMU) Status(context.Context) (guard.Status, error) {
	return guard.Status{Epoch: q.config.Epoch, Deadline: q.config.DeadlineNS}, nil
}

func (q *fakeQEMU) Execute(_ context.Context, command string, _, reply any) error {
	switch command {
	case "query-status":
		return json.Unmarshal([]byte(`{"status": "running"}`), reply)
	case "system_powerdown":
		if press := q.hypervisor.OnPowerButton; press == nil || press() {
			return q.exit(0)
		}
		return nil
	}
	return fmt.Errorf("the fake QEMU has no command %s", command)
}

func (q *fakeQEMU) ExecuteWithFile(ctx context.Context, command string, args, reply any, _ *os.File) error {
	return q.Execute(ctx, command, args, reply)
}

func (q *fakeQEMU) QEMUPID() int                                    { return math.MaxInt32 } // a PID that no real process has
func (q *fakeQEMU) LaunchConfig() guard.LaunchConfig                { return q.config }
func (q *fakeQEMU) RenewLease(context.Context, uint64, int64) error { return nil }
func (q *fakeQEMU) Terminate(context.Context, time.Duration) error  { return q.exit(syscall.SIGTERM) }
func (q *fakeQEMU) Kill(context.Context) error                      { return q.KillQEMUDirectly() }
func (q *fakeQEMU) KillQEMUDirectly() error                         { return q.exit(syscall.SIGKILL) }
func (q *fakeQEMU) QEMUExited() <-chan struct{}                     { return q.exited }
func (q *fakeQEMU) Done() <-chan struct{}                           { return q.exited }
func (q *fakeQEMU) Events() (<-chan qmp.Event, func())              { return q.events, func() {} }
func (q *fakeQEMU) Close() error                                    { return nil }

// noTaps is the host network of guests without NICs.
type noTaps struct{ vm.TapManager }

func (noTaps) Remove(string) error { return nil }

func (noTaps) TieToLease(context.Context, vm.Guard, specs.Spec) error { return nil }

// Watchdog implements membership.Watchdog. The zero value is a host without one.
type Watchdog struct {
	Device   string
	MinLease time.Duration
}

// DevicePath returns Device.
func (w *Watchdog) DevicePath(context.Context) string { return w.Device }

// MinSafeLeaseDuration returns MinLease.
func (w *Watchdog) MinSafeLeaseDuration() time.Duration { return w.MinLease }
