package service

import (
	"context"
	"log/slog"
	"sync"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/replication"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/host"
)

// Commands implements the API's operations on guests. It is safe for concurrent use.
type Commands struct {
	Node     string
	StateDir string
	RAMDir   string
	Host     vm.Host // without the accelerator; see Accel
	// Accel returns this host's accelerator. It waits briefly if the KVM probe has not finished.
	Accel  func(context.Context) host.Result
	Memory vm.Size // total host memory
	Budget *host.Budget
	Space  *Space
	Making Guests
	// CheckHost returns an error if this host lacks something that a guest needs; see vm.Platform.
	Lacks func(vm.Spec) error
	// StartProbe checks whether QEMU can start a guest's machine configuration.
	Starts *vm.Starts
	// DivergedPolicy determines when a former owner's diverged disks may be deleted.
	KeptPolicy replication.KeptPolicy

	DB       *store.DB
	Log      *slog.Logger
	Journal  *events.Journal
	Members  *cluster.Members
	Exchange *cluster.Exchange
	Peer     *cluster.Peer
	Self     *cluster.Self
	Core     *lease.Decider
	Planner  *guest.PlannerPlanner
	Guests   *guest.All

	// Cluster reports the cluster's members.
	Cluster interface {
		Cluster(ctx context.Context) (api.Cluster, error)
	}
	// Backup returns the backup status of a guest, or nil if it has no backups.
	Backup func(uuid string) *api.GuestBackup
	// NodeStatus returns the status of this node.
	Describe func() api.Node
	// PeerClient returns a client for the peer's agent.
	PeerClient func() *api.Client

	admits sync.Mutex // serializes the admission of new guests
	starts sync.Mutex // held from a guest's memory check until it is marked as wanted
}

// LockAdmission blocks the admission and registration of guests until release is called. Guests
// that were already admitted continue to create their disks.
func (c *Commands) Hold() (release func()) {
	c.admits.Lock()
	return c.admits.Unlock
}

// hostFor returns the host description for which a guest is configured. Call warnNoKVM once the
// guest exists: it logs an event if the guest got emulation only because KVM is currently
// unavailable.
func (c *Commands) hostFor(ctx context.Context, spec vm.Spec) (host vm.Host, tell func()) {
	host, slow := c.Host, ""
	tell = func() {
		if slow != "" {
			c.Journal.Record(events.Warning, "no-kvm", spec.Name, slow)
		}
	}
	if spec.Accel == vm.AccelTCG {
		return host, tell
	}
	found := c.Accel(ctx)
	host.Accel = found.Accel
	switch {
	case found.Pending && spec.Accel == vm.AccelKVM:
		host.Accel = vm.AccelKVM // trust the user while the probe is pending
	case found.Passing && spec.Accel != vm.AccelKVM:
		slow = spec.Name + " is made to run by emulation, slowly, because KVM runs no guests here at present (" + found.Reason + "); " +
			"once it does, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	case found.Pending:
		slow = "KVM has not answered yet whether it works, so " + spec.Name + " is made to run by emulation, slowly; " +
			"once it has, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	}
	return host, tell
}

// withPeer adds the peer's QEMU capabilities, because a guest's hardware must suit both hosts.
func (c *Commands) withPeer(host vm.Host) vm.Host {
	if _, host.Paired = c.Members.Peer(); host.Paired {
		said, _ := c.Exchange.Said()
		host.Peer = said.QEMU
	}
	return host
}
