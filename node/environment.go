package node

import (
	"context"
	"log/slog"
	"net"
	"os"

	"vmctl/node/cluster"
	"vmctl/node/doctor"
	"vmctl/node/fence"
	"vmctl/node/registry"
	"vmctl/node/service/upgrades"
	"vmctl/node/transport"
	"vmctl/node/upgrade/installer"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// Environment is what an agent takes from its host, apart from files. Package agenttest simulates one, so that a
// test can run a whole cluster in its own process.
type Environment interface {
	Boot() boottime.Boot
	// Network leads to the other nodes, and UnixSockets to the agent's own API.
	Network() transport.Network
	UnixSockets() transport.Sockets
	// ConsoleSockets serves the web console, and leads to the consoles of other sites.
	ConsoleSockets() transport.Sockets

	// ProbeHost is vm.ProbeHost.
	ProbeHost(accel string) (vm.Host, error)
	// Platform, Etcd and Watchdog start their processes from the vmctl binary.
	Platform(ctx context.Context, program string, log *slog.Logger) vm.Platform
	Etcd(program string) registry.Etcd
	Watchdog(fence.WatchdogConfig) fence.HostWatchdog
	// RunningGuards returns the guards of all agents on the host.
	RunningGuards() []guard.LaunchConfig
	CheckPrerequisites(vm.Platform, specs.Spec) error
	// IsEncrypted is doctor.IsEncrypted.
	IsEncrypted(location string) bool
	PackageManager(stateDir, runtimeDir string) upgrades.PackageManager

	// HasHardware reports whether there are memory, drives, bridges and a load to watch.
	HasHardware() bool
	// RunsServiceLoops is false if a test calls those loops itself. The agent then runs only its connections, leases and guests.
	RunsServiceLoops() bool
	// Advertise has the last word on what the node tells the others.
	Advertise(*cluster.NodeInfo)
}

// thisHost is the Environment of the vmctl program.
type thisHost struct{}

func (thisHost) Boot() boottime.Boot { return boottime.Boot{} }

func (thisHost) Network() transport.Network { return transport.TCP{} }

func (thisHost) UnixSockets() transport.Sockets { return unixSockets{} }

func (thisHost) ConsoleSockets() transport.Sockets { return tcpSockets{} }

func (thisHost) ProbeHost(accel string) (vm.Host, error) { return vm.ProbeHost(accel) }

func (thisHost) Platform(ctx context.Context, program string, log *slog.Logger) vm.Platform {
	return vm.NewPlatform(program, guard.DetectLauncher(ctx), log)
}

func (thisHost) Etcd(program string) registry.Etcd {
	return registry.Program{Command: []string{program, "etcd"}}
}

func (thisHost) Watchdog(config fence.WatchdogConfig) fence.HostWatchdog {
	return fence.NewWatchdog(config)
}

func (thisHost) RunningGuards() []guard.LaunchConfig { return guard.ListRunning() }

func (thisHost) CheckPrerequisites(p vm.Platform, spec specs.Spec) error {
	return p.CheckPrerequisites(spec)
}

func (thisHost) PackageManager(stateDir, runtimeDir string) upgrades.PackageManager {
	return installer.Host{StateDir: stateDir, RuntimeDir: runtimeDir}
}

func (thisHost) IsEncrypted(location string) bool { return doctor.IsEncrypted(location) }

func (thisHost) HasHardware() bool { return true }

func (thisHost) RunsServiceLoops() bool { return true }

func (thisHost) Advertise(*cluster.NodeInfo) {}

// tcpSockets lacks the options that transport.TCP sets for the connections between nodes.
type tcpSockets struct{}

func (tcpSockets) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

func (tcpSockets) Listen(addr string) (net.Listener, error) { return net.Listen("tcp", addr) }

type unixSockets struct{}

func (unixSockets) Dial(ctx context.Context, path string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "unix", path)
}

// Listen opens a socket that only the agent's user can connect to.
func (unixSockets) Listen(path string) (net.Listener, error) {
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}

	err = os.Chmod(path, 0o600)
	if err != nil {
		listener.Close()
		return nil, err
	}
	return listener, nil
}
