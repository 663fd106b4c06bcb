package api

import (
	"context"
	"io"
	"iter"
	"net/http"
	"time"

	"vmctl/vm"
)

// Machines creates, changes, lists and removes guests.
type Machines interface {
	// In Create and Change, force skips the checks of failover capacity, disk space and MAC
	// addresses.
	Create(ctx context.Context, spec vm.Spec, force bool) (VM, error)
	Change(ctx context.Context, name string, change []byte, force bool) (VM, error)
	List(ctx context.Context) ([]VM, error)
	Show(ctx context.Context, name string) (VM, error)
	Remove(ctx context.Context, name string, force bool) error
	// RemoveKept deletes the diverged disks that a former owner retained: on both nodes, or only on
	// this node if here is true.
	RemoveKept(ctx context.Context, name string, epoch uint64, here bool) error
}

// Verb is a lifecycle operation on a guest.
type Verb string

// Lifecycle operations. Stop requests a graceful shutdown and kills the guest after a timeout. Kill
// powers the guest off immediately.
const (
	Start   Verb = "start"
	Stop    Verb = "stop"
	Kill    Verb = "kill"
	Reset   Verb = "reset"
	Pause   Verb = "pause"
	Unpause Verb = "unpause"
)

// Option holds the parameters of a lifecycle operation.
type Option struct {
	Bound time.Duration // timeout of Stop before the guest is killed; 0 means the default
	Force bool          // skip the failover capacity check of Start
}

// Operator controls the lifecycle of guests and gives access to their consoles.
type Operator interface {
	Act(ctx context.Context, name string, verb Verb, option Option) (VM, error)
	// Console connects to the guest's serial console or, if screen is set, to its VNC server.
	Console(ctx context.Context, name string, screen bool) (io.ReadWriteCloser, error)
	SerialLog(ctx context.Context, name string) (path string, err error)
	Promote(ctx context.Context, name string, confirmPeerOff bool) (VM, error)
}

// Clusters manages cluster membership.
type Clusters interface {
	Init(ctx context.Context, name string) (Cluster, error)
	NewToken(ctx context.Context) (Token, error)
	Join(ctx context.Context, addr, token string) (Cluster, error)
	Leave(ctx context.Context) error
	Cluster(ctx context.Context) (Cluster, error)
}

// Witnesses adds and removes the cluster's witness.
type Witnesses interface {
	AddWitness(ctx context.Context, addr, token string) (Witness, error)
	RemoveWitness(ctx context.Context) error
}

// Thirds configures quorum: the tiebreaker of a pair without a witness (fencing, bias or none) and
// the lease duration.
type Thirds interface {
	SetMode(ctx context.Context, change ModeChange) (Cluster, error)
	SetLease(ctx context.Context, change LeaseChange) (Cluster, error)
	CheckFence(ctx context.Context) (FenceCheck, error)
}

// Observer reports the state of the node and its guests.
type Observer interface {
	Status(ctx context.Context) (Status, error)
	HA(ctx context.Context) (HAStatus, error)
	Why(ctx context.Context, name string) (Why, error)
	// Events yields the events that match filter. If filter.Follow is set, it continues with new
	// events until ctx is done.
	Events(ctx context.Context, filter EventFilter) iter.Seq2[Event, error]
}

// Hosts takes the node out of service and returns it to service.
type Hosts interface {
	Maintenance(ctx context.Context, on bool) (Maintenance, error)
	// Emptying returns the progress of a drain for maintenance or shutdown.
	Emptying(ctx context.Context) (Emptying, error)
	// Shutdown drains the node and then stops its agent.
	Shutdown(ctx context.Context) (Shutdown, error)
	// NotifyTest sends a test notification to every target.
	NotifyTest(ctx context.Context) ([]NotifyTest, error)
}

// Registrar re-registers guests that have files on this node but no record.
type Registrar interface {
	Unregistered(ctx context.Context) ([]Unregistered, error)
	// Register creates a stopped guest from the files. guest is a UUID or a name.
	Register(ctx context.Context, guest string, option Registration) (VM, error)
}

// EventFilter selects events.
type EventFilter struct {
	VM     string
	Since  time.Time
	After  uint64 // select only events with a higher sequence number
	Follow bool
	Peer   bool // read the peer's event log; the peer must be reachable
}

// Router locates the node that must serve a request about a guest. Route returns nil if this node
// serves the request, a transport to the peer if the peer owns the guest, and an error if that peer
// is unreachable.
type Router interface {
	Route(name string) (http.RoundTripper, error)
}
