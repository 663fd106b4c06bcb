package service

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"vmctl/ha"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/vote"
)

// Cluster manages this node's cluster membership and the cluster's tiebreaker: the witness, fencing
// or preferred node that prevents split brain. It is safe for concurrent use.
type Cluster struct {
	// DescribeSelf, if not nil, fills in this node's versions and web console.
	DescribeSelf func(*api.Member)

	Node         string
	Log          *slog.Logger
	Journal      *events.Journal
	Alarms       *events.Alarms
	Members      *cluster.Members
	RecordSyncer *cluster.RecordSyncer
	Peer         *cluster.PeerMonitor
	Self         *cluster.LocalNode
	Core         *lease.Driver
	Guests       *guest.Manager
	Fence        *fence.Device // powers off the peer; nil if not configured

	Watchdog func(context.Context) string // returns this host's watchdog device, or ""

	// LockAdmission blocks the creation of guests until release is called.
	LockAdmission func() (release func())
	// AdmissionState returns the hosts and the guests that they must be able to run.
	AdmissionState func() admission.Cluster
	// ReloadLeaseCore rebuilds the lease core from the store. It is called on the core's goroutine.
	ReloadLeaseCore func() error
	// NodeStatus returns the status of this node.
	NodeStatus func() api.Node
	// PeerClient returns a client for the named node's agent.
	PeerClient func(node string) *api.Client

	// FetchSoleSnapshots copies the snapshots that only the named node has to this node, and returns their number.
	FetchSoleSnapshots func(ctx context.Context, node string) (int, error)

	Commands *GuestCommands
	Presence *cluster.Presence
	Votes    *vote.Service
	Labels   map[string]string // this node's labels

	changeMu sync.Mutex // held while this node grows, shrinks or rebuilds the cluster
	rosterMu sync.Mutex // held while this node adopts a roster
	unmerged atomic.Pointer[unmergedRoster]
}

// coreStatus returns the status of a pair's lease core, without its guests.
func (c *Cluster) coreStatus(ctx context.Context) (ha.LeaseCoreStatus, error) {
	return c.Core.GuestStatus(ctx, "")
}
