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

// Commands does them. Safe for concurrent use.
type Commands struct {
	Node     string
	StateDir string
	RAMDir   string
	Host     vm.Host // but for its accelerator
	// Accel is the accelerator of this host; it waits a while if KVM has not answered yet.
	Accel  func(context.Context) host.Result
	Memory vm.Size // of the host, all of it
	Budget *host.Budget
	Space  *Space
	Making Guests
	// Lacks says what this host lacks that a guest needs; see vm.Platform.
	Lacks func(vm.Spec) error
	// Starts says whether QEMU starts a guest's machine.
	Starts *vm.Starts
	// KeptPolicy says which disks of a former owner may go.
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

	// Cluster says who is in the cluster.
	Cluster interface {
		Cluster(ctx context.Context) (api.Cluster, error)
	}
	// Backup is what is known of the backups of a guest; nil: it has none.
	Backup func(uuid string) *api.GuestBackup
	// Describe says what there is to know of this node.
	Describe func() api.Node
	// PeerClient calls the peer's agent.
	PeerClient func() *api.Client

	admits sync.Mutex // one guest is admitted at a time
	starts sync.Mutex // held from a guest's memory check until it counts as wanted
}

// Hold keeps guests from being admitted, and from becoming known, until release is called. The
// disks of some may be made meanwhile.
func (c *Commands) Hold() (release func()) {
	c.admits.Lock()
	return c.admits.Unlock
}

// hostFor is this host as a guest is made for it. tell says what its user has to know of
// that, once the guest is made.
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
		host.Accel = vm.AccelKVM // its user's word, against which nothing is known
	case found.Passing && spec.Accel != vm.AccelKVM:
		slow = spec.Name + " is made to run by emulation, slowly, because KVM runs no guests here at present (" + found.Reason + "); " +
			"once it does, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	case found.Pending:
		slow = "KVM has not answered yet whether it works, so " + spec.Name + " is made to run by emulation, slowly; " +
			"once it has, stop the guest and use `vmctl vm set " + spec.Name + " --accel auto --cpu auto`"
	}
	return host, tell
}

// withPeer adds what is known of the other host, which a guest's hardware must fit too.
func (c *Commands) withPeer(host vm.Host) vm.Host {
	if _, host.Paired = c.Members.Peer(); host.Paired {
		said, _ := c.Exchange.Said()
		host.Peer = said.QEMU
	}
	return host
}
