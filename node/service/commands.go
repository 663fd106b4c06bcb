package service

import (
	"context"
	"log/slog"
	"sync"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/pool"
	"vmctl/node/registry"
	"vmctl/node/replication"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/host"
	"vmctl/vm/hostdev"
)

// GuestCommands implements the API's operations on guests. It is safe for concurrent use.
type GuestCommands struct {
	Node     string
	StateDir string
	RAMDir   string
	Host     vm.Host // Host.Accel is not set; call Accel instead
	// Accel returns this host's accelerator. It waits briefly if the KVM probe has not finished.
	Accel               func(context.Context) host.AccelProbeResult
	Memory              vm.Size // total host memory
	CheckpointRAMBudget *host.CheckpointRAMBudget
	Space               *DiskSpaceTracker
	Provisioning        ProvisioningGuests
	// CheckHostPrerequisites returns an error if this host lacks something that a guest needs; see vm.Platform.
	CheckHostPrerequisites func(vm.Spec) error
	// DeviceHost gives access to the devices of this host.
	DeviceHost hostdev.Host
	// DryRunChecker checks whether QEMU can start a guest's machine configuration.
	DryRunChecker *vm.QEMUDryRunChecker
	// DivergedPolicy determines when a former owner's diverged disks may be deleted.
	DivergedPolicy replication.DivergedDiskRetentionPolicy

	DB           *store.DB
	Log          *slog.Logger
	Journal      *events.Journal
	Members      *cluster.Members
	RecordSyncer *cluster.RecordSyncer
	Peer         *cluster.PeerMonitor
	Self         *cluster.LocalNode
	Core         *lease.Driver
	Planner      *guest.StartPlanner
	Guests       *guest.Manager
	Pools        *pool.Manager
	Jobs         *api.JobList
	// HasFenceDevice is set if this node can power off its peer.
	HasFenceDevice bool
	Uplinks        *hostnet.UplinkMonitor

	// Cluster reports the cluster's members.
	Cluster interface {
		Cluster(ctx context.Context) (api.Cluster, error)
	}
	// BackupStatus returns the backup status of a guest, or nil if it has no backups.
	BackupStatus func(uuid string) *api.GuestBackup
	// NodeStatus returns the status of this node.
	NodeStatus func() api.Node
	// PeerClient returns a client for the named node's agent.
	PeerClient func(node string) *api.Client

	// Registry is the etcd of a grown cluster.
	Registry   *registry.Registry
	ThirdVotes *ThirdVotes

	claims         sync.Map   // the claim of each guest that is being created in a grown cluster, by UUID
	forcedPartners sync.Map   // by UUID: the node that the user has named for the replica with --force
	migrating      sync.Map   // has the UUIDs of the guests that this agent is migrating
	admitMu        sync.Mutex // serializes the admission of new guests
	devicesMu      sync.Mutex // held from the check that a host device is free until the change is stored
	startMu        sync.Mutex // held from a guest's memory check until its desired state is "running"
}

// LockAdmission blocks the admission and registration of guests until release is called. Guests
// that were already admitted continue to create their disks.
func (c *GuestCommands) LockAdmission() (release func()) {
	c.admitMu.Lock()
	return c.admitMu.Unlock
}

// hostFor returns the description of this host, with the accelerator that a guest with spec gets.
// Call warnNoKVM once the guest exists: it logs an event if the guest got emulation only because
// KVM is currently unavailable.
func (c *GuestCommands) hostFor(ctx context.Context, spec vm.Spec) (host vm.Host, warnNoKVM func()) {
	host, warning := c.Host, ""
	warnNoKVM = func() {
		if warning != "" {
			c.Journal.Record(events.Warning, "no-kvm", spec.Name, warning)
		}
	}
	if spec.Accel == vm.AccelTCG {
		return host, warnNoKVM
	}
	found := c.Accel(ctx)
	host.Accel = found.Accel
	switch {
	case found.Pending && spec.Accel == vm.AccelKVM:
		host.Accel = vm.AccelKVM // the spec asks for KVM, so assume that it works until the probe has finished
	case found.Passing && spec.Accel != vm.AccelKVM:
		warning = spec.Name + " is configured for slow emulation, because KVM cannot run guests here at present (" + found.Reason + "); " +
			"once it can, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	case found.Pending:
		warning = "the KVM check has not finished yet, so " + spec.Name + " is configured for slow emulation; " +
			"once it has, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	}
	return host, warnNoKVM
}

// withPeer adds the QEMU capabilities of the guest's partner, because its hardware must suit both
// hosts. A default CPU model suits all other hosts too.
func (c *GuestCommands) withPeer(host vm.Host, uuid string) vm.Host {
	partner := c.partnerOf(uuid)
	for _, node := range c.Members.Peers() {
		info, _ := c.RecordSyncer.PeerInfo(node)
		if info.CheckSupportsSpec(vm.Spec{Virtio: vm.VirtioLegacy}) != nil {
			host.PeerLacksLegacyVirtio = true
		}
		if node == partner {
			host.HasPeer, host.PeerCapabilities = true, info.QEMU
		} else {
			host.OtherCapabilities = append(host.OtherCapabilities, info.QEMU)
		}
	}
	return host
}
