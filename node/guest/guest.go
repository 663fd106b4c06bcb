package guest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm"
)

// Host holds the dependencies that all guests of a node share.
type Host struct {
	Name    string
	RAMDir  string
	DB      *store.DB
	Core    *lease.Decider
	Planner Planner
	Journal *events.Journal
	Alarms  *events.Alarms
	Runner  *run.Runner
	Standby *replication.StandbyHost
	Protect *replication.Host
	State   state.Host
	// Snapshots is this node's local snapshot store.
	Snapshots *snapshot.Local
	// OpenBackupStore opens the snapshot store of a backup target.
	Elsewhere func(ctx context.Context, place string) (*snapshot.Shelf, error)
	// RollBack restores a stopped guest from its latest snapshot in the background. Unless before
	// is zero, the snapshot must be older than before.
	GoBack func(id string, before time.Time)
	// IsShuttingDown reports whether this node is being shut down, in which case no guest is
	// started.
	Down func() bool
	// CheckPeerAccepts returns an error if the peer, by its last known state, does not accept
	// guests.
	Refusal func() error
}

// Planner receives guest events and decides when guests are started.
type Planner interface{ Tell(scheduler.Event) }

// Guest is one guest as seen from this node. Its goroutine (reconcile) owns the guest's processes
// and files. Other goroutines make requests by updating the state.
type Guest struct {
	*state.Guest
	Standby *replication.StandbySide // replication role while the peer owns the guest
	Protect *replication.Side        // replication role while this node owns the guest
	Op      sync.Mutex               // serializes operator commands

	host     *Host
	removal  api.Removal      // set by clean
	cleaned  chan struct{}    // closed when the cleanup of a removed guest has finished
	known    chan struct{}    // closed once leftover processes have been checked for
	sayKnown func()           // closes probed; reconcile goroutine only
	attempt  *scheduler.Start // the current or last start; reconcile goroutine only
	labelled labelled         // inputs of the last label written; guarded by WithStoreLock
	left     time.Time        // when sweep retained the memory file, or zero; reconcile goroutine only
	taps     vm.Spec          // spec of the taps retained with it; reconcile goroutine only
}

// New returns a Guest for the given stored state. Its goroutine starts when it is added to a
// running Manager.
func New(host *Host, id string, record records.Guest, place records.Place) *Guest {
	s := state.New(host.State, id, record, place, facts(host.Planner, id))
	return &Guest{
		Guest: s, Standby: replication.StandbyNew(host.Standby, s), Protect: replication.New(host.Protect, s), host: host,
		cleaned: make(chan struct{}), known: make(chan struct{}),
	}
}

var errYielded = errors.New("another node is now the owner of the guest")

// reconcile is the guest's goroutine. It plays the role that the lease core assigns to this node,
// until ctx is done or the guest is removed.
func (g *Guest) live(ctx context.Context, gone func(*Guest)) {
	defer g.Standby.Close()
	defer g.Standby.EndWaiting("the agent stops")
	g.sayKnown = sync.OnceFunc(func() {
		close(g.known)
		g.Change(func(s *state.State) { s.Known = true })
	})
	defer g.sayKnown()
	for ctx.Err() == nil {
		now := g.Now()
		switch {
		case now.Gone:
			g.clean(ctx, gone)
			return
		case now.Mine():
			g.own(ctx)
		default:
			g.standBy(ctx)
		}
	}
}

// roleContext returns a context that is canceled with errYielded when the guest is removed or when
// this node's ownership no longer matches owner. The caller must call the returned function.
func (g *Guest) role(ctx context.Context, owner bool) (context.Context, func()) {
	role, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err := g.Await(role, func(s *state.State) bool { return s.Gone || s.Mine() != owner })
		if err == nil {
			cancel(errYielded)
		}
	}()
	return role, func() { cancel(nil); <-done }
}

// runAsPeer is the role of the node that does not own the guest.
func (g *Guest) standBy(ctx context.Context) {
	role, end := g.role(ctx, false)
	defer end()
	why := fmt.Sprintf("node %s owns the guest now", g.OwnerName())
	if g.Now().Owner == "" {
		why = "this node is not known to own the guest"
	}
	if g.endLeft(role, why); role.Err() == nil {
		g.Protect.EndedUnseen()
	}
	g.sayKnown()
	g.Standby.StandBy(role)
}

// Cleaned returns a channel that is closed when the cleanup of a removed guest has finished.
func (g *Guest) Cleaned() <-chan struct{} { return g.cleaned }

// MarkRemoved starts the local cleanup of a guest that its owner has removed.
func (g *Guest) Forget() { g.Change(func(s *state.State) { s.Gone = true }) }

// Leave drops a guest of a cluster that this node has left. The guest's files are not deleted.
func (g *Guest) Leave() { g.Change(func(s *state.State) { s.Gone, s.Left = true, true }) }

// Request sends a request about this guest to the lease core and waits for the reply.
func (g *Guest) Request(ctx context.Context, make func(id uint64, guest ha.GuestID) ha.Event) error {
	return g.host.Core.Request(ctx, func(id uint64) ha.Event { return make(id, ha.GuestID(g.ID)) })
}
