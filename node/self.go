package node

import (
	"cmp"
	"context"
	"os"

	"vmctl/node/api"
	"vmctl/node/backup"
	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/network"
)

// backend returns the implementations behind the API's routes.
func (n *Node) backend() *api.Backend {
	return &api.Backend{
		Node: n.config.Name, Machines: n.commands, Operator: n.commands, Observer: n.commands, Verifier: n.commands, KeptExporter: n.commands, Migrator: n.migration, Resizer: n.commands, DiskMover: &service.DiskMover{Commands: n.commands}, Holder: &service.FTBenchmark{GuestCommands: n.commands},
		Clusters: n.cluster, Witnesses: n.cluster, Thirds: n.cluster, Grower: n.cluster, Promoter: n.commands, OthersMeasurer: newMeasures(n), Hosts: n, Router: n, Registrar: n.register, Log: n.log,
		Snapshotter: n.snapshotter, Backups: n.backups, Measurer: newMeasures(n), Historian: n.history,
		Gatekeeper: n.console, Balancer: n.balancing, Forecaster: service.FailoverPredictor{Commands: n.commands},
		Adopted: n.adopted,
		Pools:   service.PoolService{Commands: n.commands},
		Alarmer: service.AlarmCollector{Commands: n.commands},
		Fitter:  &service.GuestHardwareEditor{Commands: n.commands},
		Images:  n.images, Uploader: n.images,
		HostDevices: service.HostDeviceService{Commands: n.commands},
		Editor:      n.commands, Placer: n.commands, Logins: n.commands, Cloner: n.snapshotter, Support: n, Jobs: &n.jobs, Peers: n, WithPeerListener: n.withPeerListener,
		Exporter: &backup.ImportExporter{Commands: n.commands, Snapshots: n.snapshotter},
	}
}

// newMeasures returns the source of metrics for this node and its guests.
func newMeasures(n *Node) *service.NodeMonitor {
	return &service.NodeMonitor{Commands: n.commands}
}

// advertisedInfo returns the capabilities, resources and guest states that this node advertises to
// the peer.
func (n *Node) advertisedInfo() cluster.NodeInfo {
	info := cluster.NodeInfo{CPUs: n.host.CPUs, Memory: int64(n.host.Memory), Maintenance: n.self.InMaintenance() || n.isShuttingDown(), Running: []string{}, Standbys: map[string]records.StandbyStatus{}, Fallbacks: map[string]records.ReplicaRecoveryPoint{}, MissingPrerequisites: map[string]string{}}
	info.Alarm, _ = n.alarms.MigrationBlockers()
	info.ListsGuestsLocally = true
	info.FinalizesMigrations, info.StoresSnapshots, info.BuffersOutput, info.SpecFields = true, true, true, vm.SpecFieldsSinceRelease
	info.SupportsS3Options, info.ConfigGeneration = true, n.cluster.ConfigGeneration(context.Background())
	info.HasLedgers, info.KeepsWrites, info.AnswersProbes = true, true, true
	info.QEMU, info.GrowsReplicas, info.TmpfsBytes, info.Addr = n.host.Capabilities.CachedCapabilities(), true, int64(n.commands.RAMDirSize()), cmp.Or(n.config.Advertise, n.listenAddrs()).First()
	info.Version, info.QEMUVersion = n.config.Version, n.qemuVersion
	if console := n.console.Status(); console != nil {
		info.Console = &cluster.ConsoleInfo{URL: console.URL, Expires: console.CertificateExpires.Time, KeyPin: console.KeyPin}
	}
	info.Paths, info.ChecksReplicas = n.members.OwnPaths(), true
	info.Pools, info.ReplicaPools = n.pools.Statuses(), n.commands.ReplicaPools()
	info.Uplinks, info.WatchesUplinks = n.uplinks.States()
	if free, err := n.commands.Space.UnreservedBytes(n.config.StateDir); err == nil {
		info.FreeDiskBytes, info.OvercommittedBytes = free, n.commands.Space.OvercommittedBytes()
	}
	if bridges, err := network.BridgesWithUplink(); err == nil {
		info.UplinkedBridges = bridges
	}
	for _, g := range n.guests.List() {
		if g.IsRunning() {
			info.Running = append(info.Running, g.ID)
		}
		now := g.State()
		if now.MissingHostPrerequisites() != "" && !now.IsOwner() {
			info.MissingPrerequisites[g.ID] = now.MissingHostPrerequisites()
		}
		if now.LocalState().Seed {
			info.Seeds = append(info.Seeds, g.ID)
		}
		if s, ok := replication.StandbyStatus(&now); ok {
			info.Standbys[g.ID] = s
		}
		if f, ok := replication.LastConsistentState(&now); ok {
			info.Fallbacks[g.ID] = f
		}
	}
	n.advertisePlacement(&info)
	return info
}

// describe returns the node's status for the API.
func (n *Node) describe() api.Node {
	own := 0
	for _, g := range n.guests.List() {
		if g.IsOwner() {
			own++
		}
	}
	uplinks, _ := n.uplinks.States()
	return api.Node{
		Uplinks: service.ViewUplinks(n.usedBridges(), uplinks), Pools: service.ViewPools(n.config.Name, n.pools.Statuses()),
		Name: n.config.Name, Version: n.config.Version, PID: os.Getpid(), Started: api.Time{Time: n.started}, Listen: n.listenAddrs().First(), ListenAddrs: n.listenAddrs().Addrs(), Console: n.console.Status(),
		Accel: n.accelerator().Accel, QEMU: n.qemuVersion, CPUs: n.host.CPUs, MemoryBytes: int64(n.host.Memory),
		Maintenance: n.self.InMaintenance(), Guests: own, Alarms: n.alarms.List(),
		Notify: n.notifyTargets(), Watchdog: n.watchdog.DevicePath(context.Background()), WatchdogLeaseSeconds: n.watchdog.MinSafeLeaseDuration().Seconds(),
	}
}
