package agenttest

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/fence"
	"vmctl/node/registry"
	"vmctl/node/registry/etcdtest"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/guard"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// Environment implements node.Environment and node.ServiceManager for one process of an agent.
type Environment struct {
	agent    *Agent
	process  *process
	boot     boottime.Boot
	settings Settings
}

// Settings returns those of the agent.
func (e Environment) Settings() Settings { return e.settings }

// Log returns the agent's logger.
func (e Environment) Log() *slog.Logger { return e.process.log }

func (e Environment) RunsServiceLoops() bool { return !e.agent.Site.isDriven }

func (e Environment) Boot() boottime.Boot { return e.boot }

func (e Environment) Network() transport.Network { return sockets{process: e.process} }

func (e Environment) UnixSockets() transport.Sockets {
	return sockets{process: e.process, areLocal: true}
}

func (e Environment) ConsoleSockets() transport.Sockets { return sockets{process: e.process} }

// Packages returns the host's package manager, which package nodetest gives the type that the agent expects.
func (e Environment) Packages() PackageManager { return PackageManager{process: e.process} }

func (e Environment) ProbeHost(accel string) (vm.Host, error) {
	host := e.agent.host
	host.Accel = accel
	return host, nil
}

func (e Environment) Platform(_ context.Context, _ string, log *slog.Logger) vm.Platform {
	platform := e.process.qemu.Platform(log)
	platform.HostDevices = hostdev.Host{Root: e.agent.DeviceRoot}
	return platform
}

func (e Environment) Etcd(string) registry.Etcd {
	intercept := func(write func() error) error {
		return e.process.interceptCommit(func() string { return "etcd" }, write)
	}
	return &etcdtest.Agent{Site: &e.agent.Site.etcd, Host: e.agent.machine.name, IsDead: e.process.hasDied, InterceptWrite: intercept}
}

func (e Environment) Watchdog(fence.WatchdogConfig) fence.HostWatchdog { return &e.agent.Watchdog }

func (Environment) RunningGuards() []guard.LaunchConfig { return nil }

func (e Environment) CheckPrerequisites(vm.Platform, specs.Spec) error {
	e.agent.Site.mu.Lock()
	defer e.agent.Site.mu.Unlock()
	return e.agent.missingPrerequisite
}

func (e Environment) IsEncrypted(location string) bool {
	e.agent.Site.mu.Lock()
	defer e.agent.Site.mu.Unlock()
	if e.agent.unencrypted != "" && strings.HasPrefix(location, e.agent.unencrypted) {
		return false
	}
	return slices.ContainsFunc(e.agent.encrypted, func(prefix string) bool { return strings.HasPrefix(location, prefix) })
}

func (Environment) HasHardware() bool { return false }

// hostCPU has the level x86-64-v2.
var hostCPU = specs.CPUSupport{Vendor: "AuthenticAMD", Features: []string{"cx16", "lahf-lm", "popcnt", "pni", "sse4.1", "sse4.2", "ssse3"}}

func (e Environment) Advertise(info *cluster.NodeInfo) {
	e.agent.Site.mu.Lock()
	defer e.agent.Site.mu.Unlock()
	info.QEMU.TCG = hostCPU // no QEMU is probed, and a new guest waits for its hosts' CPUs
	if e.agent.pretendedInfo != nil {
		addr := info.Addr
		*info = *e.agent.pretendedInfo
		info.Addr = addr
	}
}

func (Environment) IsHostShuttingDown(context.Context) bool { return false }

func (Environment) ExtendStopTimeout(time.Duration) {}

func (Environment) StopOwnService(context.Context) (isService bool, _ error) { return false, nil }

// Watchdog implements fence.HostWatchdog. The zero value is a host without one.
type Watchdog struct {
	mu       sync.Mutex
	device   string
	minLease time.Duration
}

// Set gives the host a watchdog, or takes it away if device is empty.
func (w *Watchdog) Set(device string, minLease time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.device = device
	w.minLease = minLease
}

// DevicePath returns the device of Set.
func (w *Watchdog) DevicePath(context.Context) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.device
}

// MinSafeLeaseDuration returns the lease of Set.
func (w *Watchdog) MinSafeLeaseDuration() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.minLease
}

// WatchGuard does nothing, because the stand-in's guards never hang.
func (*Watchdog) WatchGuard(guard.LaunchConfig) (unwatch func()) { return func() {} }

// Run does nothing.
func (*Watchdog) Run(context.Context) {}
