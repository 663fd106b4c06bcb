package service

import (
	"context"
	"log/slog"

	"vmctl/ha"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
)

// Cluster is the cluster as one of its nodes has it. Safe for concurrent use.
type Cluster struct {
	Node     string
	Log      *slog.Logger
	Journal  *events.Journal
	Alarms   *events.Alarms
	Members  *cluster.Members
	Exchange *cluster.Exchange
	Peer     *cluster.Peer
	Self     *cluster.Self
	Core     *lease.Decider
	Guests   *guest.All
	Fence    *cluster.Device // switches the other node off; nil: this node has none

	Watchdog func(context.Context) string // the device that may reset this host; empty: none

	// Hold keeps guests from being made until release is called.
	Hold func() (release func())
	// Both are the nodes and what they have to hold.
	Both func() admission.Pair
	// LoadCore makes the lease core of what is stored. It is called from the core's own
	// goroutine.
	LoadCore func() error
	// Describe returns the status of this node.
	Describe func() api.Node
	// PeerClient calls the peer's agent.
	PeerClient func() *api.Client
}

// inspect looks at the lease core.
func (c *Cluster) inspect(ctx context.Context) (core ha.Status, err error) {
	err = c.Core.Inspect(ctx, func(c *ha.Core) { core = c.Status() })
	return core, err
}
