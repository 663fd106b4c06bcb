package vm

import (
	"context"
	"errors"
	"os"

	"vmctl/vm/qmp"
	"vmctl/vm/uffd"
)

// userfaultName is the name under which the QMP command getfd passes /dev/userfaultfd to QEMU.
const userfaultName = "vmctl-userfaultfd"

// trackingMode returns the dirty page tracking mode for a new QEMU, or "" if tracking is
// unavailable. TrackDirtyPages reports the reason.
func (p Platform) trackingMode() (mode uffd.WriteFaultMode) {
	if p.DirtyPageMode != nil {
		mode, _ = p.DirtyPageMode()
	}
	return mode
}

// prepareTracking gives a new QEMU the userfaultfd for dirty page tracking. Every guest gets one,
// because it may be protected or migrated later. Without a userfaultfd, checkpoints find changed
// pages by hashing.
func (m *Machine) prepareTracking(ctx context.Context, monitor Monitor, mode uffd.WriteFaultMode) (err error) {
	if mode == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	if mode == uffd.Sync {
		device, openErr := os.OpenFile(uffd.Device, os.O_RDWR, 0)
		if openErr != nil {
			m.log.Warn("cannot track the guest's dirty pages", "error", openErr)
			return nil
		}
		defer device.Close()
		name := map[string]any{"fdname": userfaultName}
		if err := monitor.ExecuteWithFile(ctx, "getfd", name, nil, device); err != nil {
			return err
		}
		// Close the device again before the guest runs, so that a compromised QEMU cannot use it.
		defer func() { err = errors.Join(err, monitor.Execute(ctx, "closefd", name, nil)) }()
	}
	if err := m.guard.CreateUserfaultFD(ctx, mode); err != nil {
		m.log.Warn("cannot track the guest's dirty pages", "error", err)
	}
	return nil
}

// CloseUserfaultDevice makes QEMU close /dev/userfaultfd, which is still open if an earlier agent
// died while it set up dirty page tracking.
func (m *Machine) CloseUserfaultDevice(ctx context.Context) error {
	var refused *qmp.Error
	if err := m.monitor.Execute(ctx, "closefd", map[string]any{"fdname": userfaultName}, nil); !errors.As(err, &refused) {
		return err
	}
	return nil // QEMU does not hold the device
}

// MarkDirtyTrackingUnreliable records that dirty page tracking has missed a write by this QEMU
// process. TrackDirtyPages then fails for the process, even after an agent restart.
func (m *Machine) MarkDirtyTrackingUnreliable() error {
	// The marker is a directory because a compromised QEMU could plant a symlink at its path.
	// Unlike creating a file, mkdir does not follow a symlink.
	if err := os.Mkdir(m.layout.UnreliableDirtyTrackingMarker(), 0o700); !errors.Is(err, os.ErrExist) {
		return err
	}
	return nil
}

// TrackDirtyPages starts to track QEMU's writes to the guest's memory file. ramPath is the file's
// current path, which a failover may have changed since the launch. Only one tracker may exist at a
// time.
func (m *Machine) TrackDirtyPages(ramPath string) (*uffd.DirtyPageTracker, error) {
	if m.platform.DirtyPageMode == nil {
		return nil, errors.New("dirty page tracking is disabled")
	}
	if _, err := m.platform.DirtyPageMode(); err != nil {
		return nil, err
	}
	if _, err := os.Lstat(m.layout.UnreliableDirtyTrackingMarker()); err == nil {
		return nil, errors.New("the audit of an earlier agent found that the tracker had missed a page")
	}
	ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
	defer cancel()
	descriptor, mode, err := m.guard.DupUserfaultFD(ctx)
	if err != nil {
		return nil, err
	}
	return uffd.TrackDirtyPages(uffd.DirtyTrackingTarget{
		PID: m.guard.QEMUPID(), RAMPath: ramPath, Mode: mode, UserfaultFD: descriptor, NonReaders: m.nonReaders,
		RenewGuardWatchdog: func(memory uffd.AddressRange) error {
			ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
			defer cancel()
			return m.guard.RenewWriteFaultWatchdog(ctx, memory)
		},
	})
}

// nonReaders returns the threads of QEMU's main loop and vCPUs, which leave disk I/O to worker threads.
func (m *Machine) nonReaders() ([]int, error) {
	threads, err := m.queryVCPUThreads()
	if err != nil {
		return nil, err
	}
	return append([]int{m.guard.QEMUPID()}, threads...), nil
}
