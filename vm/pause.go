package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"vmctl/vm/qmp"
	"vmctl/vm/wait"
)

// The following methods pause a guest for a checkpoint or a snapshot. The caller runs inside
// WithRunStateLock, and notifies the guard before it pauses the guest and after it resumes the
// guest.

// QueryStatus returns QEMU's run state. Unlike RunState, it fails if QEMU has exited.
func (m *Machine) QueryStatus(ctx context.Context) (string, error) {
	status, err := qmp.QueryStatus(ctx, m.monitor)
	return status.Status, err
}

// Ping implements nbd.Ping.
func (m *Machine) Ping(ctx context.Context) {
	_, _ = m.QueryStatus(ctx) // the next use of QEMU reports any error
}

// IsKnownToRun reports whether QEMU's events show that the guest is running. If not, QueryStatus tells.
func (m *Machine) IsKnownToRun() bool { return m.client != nil && m.client.IsKnownToRun() }

// BlockJobEvents returns a number that has changed by the end of StopCPUs if a block job has failed or ended.
func (m *Machine) BlockJobEvents() (count uint64, known bool) {
	if m.client == nil {
		return 0, false
	}
	return m.client.BlockJobEvents(), true
}

// StopCPUs pauses the guest and flushes its disks. Unlike Pause, it takes no lock, so it can be
// called inside WithRunStateLock.
func (m *Machine) StopCPUs(ctx context.Context) error {
	m.attached.releaseRepliesAfter(stopEventPatience)
	return qmp.Stop(ctx, m.monitor)
}

// ResumeCPUs resumes a paused guest. Unlike Unpause, it takes no lock, so it can be called inside
// WithRunStateLock.
func (m *Machine) ResumeCPUs(ctx context.Context) error { return qmp.Cont(ctx, m.monitor) }

// AnnouncePause notifies the guard that the guest is about to be paused. The guard resumes the guest
// itself unless EndPause is called with the same pauseID within timeout.
func (m *Machine) AnnouncePause(ctx context.Context, pauseID uint64, timeout time.Duration) error {
	return m.guard.AnnouncePause(ctx, pauseID, timeout)
}

// EndPause notifies the guard that the pause is over. expired reports whether the guard had already
// resumed the guest.
func (m *Machine) EndPause(ctx context.Context, pauseID uint64) (expired bool, err error) {
	if expired, err = m.guard.EndPause(ctx, pauseID); err != nil {
		m.guardMayResume.Store(true)
	}
	return expired, err
}

const guardResumePollInterval = 20 * time.Millisecond

// awaitGuardResume waits until the guard has finished resuming the guest, as it does when an agent dies during a checkpoint.
// Until then the guard refuses a new pause, and its `cont` would undo any other stop.
func (m *Machine) awaitGuardResume(ctx context.Context) error {
	for m.guardMayResume.Load() {
		statusCtx, cancel := context.WithTimeout(ctx, guardTimeout)
		status, err := m.guard.Status(statusCtx)
		cancel()
		if err != nil {
			return fmt.Errorf("ask the guard of guest %q whether it is resuming the guest: %w", m.Spec().Name, err)
		}
		if !status.Resuming {
			m.guardMayResume.Store(status.OpenPauseID != 0)
			break
		}
		if !wait.Sleep(ctx, guardResumePollInterval) {
			return fmt.Errorf("wait for the guard of guest %q to resume it after an interrupted checkpoint: %w", m.Spec().Name, ctx.Err())
		}
	}
	return nil
}

// ResumeIfLeftPausedByAgent resumes the guest if a previous agent process paused it for a
// checkpoint and never ended that pause. The guard knows of such pauses.
func (m *Machine) ResumeIfLeftPausedByAgent(ctx context.Context) error {
	status, err := m.guard.Status(ctx)
	if err != nil || status.OpenPauseID == 0 {
		return err
	}
	if _, err := m.guard.EndPause(ctx, status.OpenPauseID); err != nil {
		return err
	}
	return m.ResumeCPUs(ctx)
}

// WatchPauses calls onResume with the length of each pause, whatever its cause. It returns when ctx
// ends or the monitor closes.
func (m *Machine) WatchPauses(ctx context.Context, onResume func(pausedFor time.Duration)) {
	events, cancel := m.monitor.Events()
	defer cancel()
	if state, err := m.RunState(ctx); err == nil && state != StateRunning { // the guest is already paused, so no STOP event will arrive
		m.pausedAt.Store(new(time.Now()))
	}
	for {
		select {
		case event, open := <-events:
			switch {
			case !open:
				return
			case event.Name == "STOP":
				m.pausedAt.Store(&event.Time)
			case event.Name == "RESUME":
				if stopped := m.pausedAt.Swap(nil); stopped != nil {
					onResume(event.Time.Sub(*stopped))
				}
			}
		case <-ctx.Done():
			return
		}
	}
}

// PausedFor returns how long the current pause has lasted, or 0 if the guest is running. It needs
// WatchPauses to be running.
func (m *Machine) PausedFor() time.Duration {
	if stopped := m.pausedAt.Load(); stopped != nil {
		return max(0, time.Since(*stopped))
	}
	return 0
}

// exitAfterCloseTimeout is how long QEMU may take to exit after closing its monitor.
const exitAfterCloseTimeout = time.Second

// IsCausedByQEMUExit reports whether err was caused by QEMU exiting. It may wait briefly for the
// exit.
func (m *Machine) IsCausedByQEMUExit(ctx context.Context, err error) bool {
	if !errors.Is(err, qmp.ErrClosed) {
		return false
	}
	select {
	case <-m.guard.QEMUExited():
		return true
	case <-time.After(exitAfterCloseTimeout):
	case <-ctx.Done():
	}
	return false
}

// vcpuQueryTimeout is short, because the callers can do without the answer.
const vcpuQueryTimeout = time.Second

func (m *Machine) queryVCPUThreads() (threads []int, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), vcpuQueryTimeout)
	defer cancel()
	var cpus []struct {
		Thread int `json:"thread-id"`
	}
	if err := m.monitor.Execute(ctx, "query-cpus-fast", nil, &cpus); err != nil {
		return nil, err
	}
	for _, cpu := range cpus {
		threads = append(threads, cpu.Thread)
	}
	return threads, nil
}

// vcpuThreads holds the open stat file of each vCPU's thread.
type vcpuThreads struct {
	mu       sync.Mutex
	stats    []*os.File
	openedAt time.Time
}

// vcpuListLifetime is how long the list of vCPUs is used. A guest gives up a vCPU at a time of its choice.
const vcpuListLifetime = 10 * time.Second

// IsIdle reports whether all vCPUs are asleep at this instant. It reports false if that is unknown.
func (m *Machine) IsIdle() bool {
	v := &m.vcpus
	v.mu.Lock()
	defer v.mu.Unlock()
	if time.Since(v.openedAt) > vcpuListLifetime {
		v.closeFiles()
		threads, _ := m.queryVCPUThreads()
		for _, thread := range threads {
			if stat, err := os.Open(fmt.Sprintf("/proc/%d/task/%d/stat", m.guard.QEMUPID(), thread)); err == nil {
				v.stats = append(v.stats, stat)
			}
		}
		v.openedAt = time.Now()
	}
	for _, stat := range v.stats {
		var head [64]byte
		if n, _ := stat.ReadAt(head[:], 0); n > 0 && !isAsleep(head[:n]) {
			return false
		}
	}
	return len(v.stats) > 0
}

// isAsleep reads a thread's state from the start of its stat file. The state follows the name, which may itself
// contain parentheses.
func isAsleep(stat []byte) bool {
	return bytes.HasPrefix(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" S"))
}

func (v *vcpuThreads) close() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.closeFiles()
}

func (v *vcpuThreads) closeFiles() {
	for _, stat := range v.stats {
		_ = stat.Close() // opened read-only
	}
	v.stats, v.openedAt = nil, time.Time{}
}
