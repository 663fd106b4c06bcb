package vm

import (
	"context"
	"log/slog"
	"os"
	"time"

	"vmctl/vm/guard"
	"vmctl/vm/hostdev"
	"vmctl/vm/network"
	"vmctl/vm/qmp"
	"vmctl/vm/uffd"
)

// Monitor is a QMP connection to one QEMU. qmp.Client implements it.
type Monitor interface {
	qmp.FDPassingExecutor
	// Events subscribes to future events. The channel is closed when the connection ends or cancel
	// is called.
	Events() (events <-chan qmp.Event, cancel func())
	Close() error
}

// Guard is the connection to the guard of one machine. guard.Client implements it and documents the
// methods.
type Guard interface {
	QEMUPID() int
	LaunchConfig() guard.LaunchConfig
	Status(ctx context.Context) (guard.Status, error)

	ActivateStandbyWithLease(ctx context.Context, epoch uint64, deadline int64) error
	RenewLease(ctx context.Context, epoch uint64, deadline int64) error
	SetLeaseExpiryPolicy(ctx context.Context, i guard.LeaseExpiryPolicy) error

	AnnouncePause(ctx context.Context, id uint64, bound time.Duration) error
	EndPause(ctx context.Context, id uint64) (ended bool, err error)

	CreateUserfaultFD(ctx context.Context, mode uffd.WriteFaultMode) error
	DupUserfaultFD(ctx context.Context) (*os.File, uffd.WriteFaultMode, error)
	RenewWriteFaultWatchdog(ctx context.Context, memory uffd.AddressRange) error

	Kill(ctx context.Context) error
	Terminate(ctx context.Context, bound time.Duration) error
	KillQEMUDirectly() error
	QEMUExited() <-chan struct{}
	Done() <-chan struct{}
	QEMUExitRecord() (record guard.ExitRecord, known bool)
	Close() error
}

// TapManager manages the host side of NICs. Package network provides the real implementation.
type TapManager interface {
	Attach(tap, bridge, mac string, queues int) error
	ApplyNICRules(tap string, user int, rules network.NICRules) error
	Remove(tap string) error
	CheckTap(tap string) error
	CheckBridge(bridge string) error
	SetLink(tap string, to network.TapLinkState) error
	ReattachToBridge(tap, bridge string) (joined bool, err error)
}

// Platform holds the host services that a Machine depends on. Tests can replace them.
type Platform struct {
	// LaunchGuard starts the guard, which starts QEMU. It returns once QEMU has been executed; QEMU may
	// still exit because of a bad argument.
	LaunchGuard func(context.Context, guard.LaunchConfig) (Guard, error)
	// DialMonitor connects to a QMP socket. It fails if nothing is listening.
	DialMonitor func(ctx context.Context, socket string) (Monitor, error)
	Network     TapManager
	// KVMDevicePath is the path of the KVMDevicePath device. If it is empty, the device is not checked before a start.
	KVMDevicePath string
	// Jail runs each QEMU in a sandbox. JailPaths are visible there in addition to the system
	// directories.
	Jail      bool
	JailPaths []string
	// DirtyPageMode returns the dirty page tracking mode for new QEMU processes, or the reason why
	// tracking is unavailable. If it is nil, tracking is disabled.
	DirtyPageMode func() (uffd.WriteFaultMode, error)
	// LocateDevice returns where this host has the named device, or why the guest cannot use it.
	LocateDevice func(guestUUID, name string) (hostdev.Location, error)
	HostDevices  hostdev.Host
	Log          *slog.Logger
}

// NewPlatform returns the Platform of this host. launcher starts each guard by running the vmctl
// executable at vmctlPath.
func NewPlatform(vmctlPath string, launcher guard.Launcher, log *slog.Logger) Platform {
	return Platform{
		LaunchGuard: func(ctx context.Context, l guard.LaunchConfig) (Guard, error) {
			client, err := guard.Start(ctx, vmctlPath, l, launcher)
			if err != nil {
				return nil, err
			}
			return client, nil
		},
		DialMonitor: func(ctx context.Context, socket string) (Monitor, error) {
			client, err := qmp.Dial(ctx, socket, log)
			if err != nil {
				return nil, err
			}
			return client, nil
		},
		Network:       hostNetwork{},
		KVMDevicePath: "/dev/kvm",
		DirtyPageMode: uffd.SupportedMode,
		Log:           log,
	}
}

// hostNetwork implements TapManager with package network.
type hostNetwork struct{}

func (hostNetwork) Attach(tap, bridge, mac string, queues int) error {
	return network.AttachTap(tap, bridge, mac, queues)
}

func (hostNetwork) Remove(tap string) error         { return network.RemoveTap(tap) }
func (hostNetwork) CheckTap(tap string) error       { return network.CheckTapExists(tap) }
func (hostNetwork) CheckBridge(bridge string) error { return network.CheckBridgeExists(bridge) }
func (hostNetwork) SetLink(tap string, to network.TapLinkState) error {
	return network.SetTapLinkState(tap, to)
}

func (hostNetwork) ReattachToBridge(tap, bridge string) (bool, error) {
	return network.ReattachTap(tap, bridge)
}

func (hostNetwork) ApplyNICRules(tap string, user int, r network.NICRules) error {
	return r.PrepareTap(tap, user)
}
