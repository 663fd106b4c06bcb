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

// Host is what all guests of a node share.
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
	// Snapshots are those that are kept on this node.
	Snapshots *snapshot.Local
	// Elsewhere gives those in a place for backups.
	Elsewhere func(ctx context.Context, place string) (*snapshot.Shelf, error)
	// GoBack has a guest that is off go on from its last snapshot, in the background: from one
	// that is older than before, unless that is zero.
	GoBack func(id string, before time.Time)
	// Down says whether this node is being shut down: nothing is started.
	Down func() bool
	// Refusal is why the peer takes no guests, as far as it is known here; nil: it does.
	Refusal func() error
}

// Planner says when a guest is started.
type Planner interface{ Tell(scheduler.Event) }

// Guest is one guest as this node sees it. Its goroutine (live) owns the processes and
// files; what others want is left in the state.
type Guest struct {
	*state.Guest
	Standby *replication.StandbySide // this node's side while another owns the guest
	Protect *replication.Side        // and while it does
	Op      sync.Mutex               // held by one operator command at a time

	host     *Host
	removal  api.Removal      // what clean did to the files
	cleaned  chan struct{}    // closed when everything of a removed guest is gone
	known    chan struct{}    // closed when it is known what an earlier agent left running
	sayKnown func()           // closes known; live's
	attempt  *scheduler.Start // the one under way, or that the machine came of; live's
	labelled labelled         // what its label says; under Hold
	left     time.Time        // when QEMU's memory was left for a snapshot; zero: it was not; live's
	taps     vm.Spec          // of the NICs whose taps were left with it; live's
}

// New is a guest of which this is on record. It lives once All has it.
func New(host *Host, id string, record records.Guest, place records.Place) *Guest {
	s := state.New(host.State, id, record, place, facts(host.Planner, id))
	return &Guest{
		Guest: s, Standby: replication.StandbyNew(host.Standby, s), Protect: replication.New(host.Protect, s), host: host,
		cleaned: make(chan struct{}), known: make(chan struct{}),
	}
}

var errYielded = errors.New("another node is now the owner of the guest")

// live is the guest's goroutine: it plays the role that the lease core gives
// this node, until ctx ends or the guest is removed.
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

// role gives a context that ends when this node's ownership does not hold any
// more, or begins.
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

// standBy is the role of a node that does not own the guest.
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

// Cleaned is closed when everything of a removed guest is gone.
func (g *Guest) Cleaned() <-chan struct{} { return g.cleaned }

// Forget has the guest go: its owner has removed it.
func (g *Guest) Forget() { g.Change(func(s *state.State) { s.Gone = true }) }

// Leave forgets a guest of a cluster that this node has left. Its files stay.
func (g *Guest) Leave() { g.Change(func(s *state.State) { s.Gone, s.Left = true, true }) }

// Request makes a request about the guest of the lease core.
func (g *Guest) Request(ctx context.Context, make func(id uint64, guest ha.GuestID) ha.Event) error {
	return g.host.Core.Request(ctx, func(id uint64) ha.Event { return make(id, ha.GuestID(g.ID)) })
}
