package servicetest

import (
	"log/slog"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/cluster"
	"vmctl/node/cluster/clustertest"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/lease/leasetest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// PairBase returns the Base and the idle lease core of node a, which has no guests and has never seen its peer b.
func PairBase(t *testing.T, events *eventstest.Fixture) (service.Base, *lease.Driver) {
	t.Helper()
	db, log := events.DB, slog.New(slog.DiscardHandler)
	self, err := cluster.RecordAgentStart(db, "a")
	if err != nil {
		t.Fatal(err)
	}
	members := clustertest.Pair(t, db)
	guests := guest.NewManager(guest.NodeDeps{})
	core, monitor := lease.NewDriver(db, boottime.Boot{}, log, members.Presence().LastSeen), cluster.NewPeerMonitor(db, events.Journal, events.Alarms, log)
	syncer := cluster.NewRecordSyncer(db, self, members, monitor, core, nil, log)
	peers := cluster.NewPeers(syncer, core, guests.SeatPartner)
	return service.Base{Node: "a", Self: self, Guests: guests, Peers: peers, Journal: events.Journal, Alarms: events.Alarms, Log: log}, core
}

// IdleAgent is the guest.Agent of a node that stays up and has no snapshots or backups.
type IdleAgent struct{ guest.Agent }

// IsNodeShuttingDown implements guest.Agent.
func (IdleAgent) IsNodeShuttingDown() bool { return false }

// OnRecordWritten implements guest.Agent.
func (IdleAgent) OnRecordWritten() {}

// OnDiskWrite does nothing.
func (IdleAgent) OnDiskWrite() {}

// StoppedGuest is a stopped, unprotected guest of node a. Its lease core has a store of its own.
type StoppedGuest struct {
	*guest.Guest
	Core *lease.Driver

	t  *testing.T
	db *store.DB
}

type idlePlanner struct{}

func (idlePlanner) Submit(scheduler.Event) {}

// NewStoppedGuest returns a StoppedGuest whose lease core runs until the test ends.
func NewStoppedGuest(t *testing.T) *StoppedGuest {
	t.Helper()
	dir := t.TempDir()
	db, leases := eventstest.OpenDB(t, filepath.Join(dir, "db")), eventstest.OpenDB(t, filepath.Join(dir, "leases"))
	t.Cleanup(func() { _, _ = db.Close(), leases.Close() })
	base, _ := PairBase(t, eventstest.NewFixture(t, db))
	pools, err := pool.Open(db, "a", dir, func(string) {})
	if err != nil {
		t.Fatal(err)
	}
	core := leasetest.StartDriver(t, leases, "a", ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone, By: "b"})
	record := records.Guest{Spec: specs.Spec{Name: "web", UUID: statetest.ID, Protection: specs.Protection{Level: specs.ProtectNone}}, NeedsNoReplica: true}
	g := guest.NewManager(guest.NodeDeps{
		Name: "a", StateDir: dir, RuntimeDir: dir, RAMDir: dir, Pools: pools, DB: db, Log: base.Log, Journal: base.Journal, Alarms: base.Alarms,
		Core: core, Peers: base.Peers, Planner: idlePlanner{}, Agent: IdleAgent{},
	}).NewGuestFromRecord(statetest.ID, record, records.LocalState{})
	g.Guest.SetOwner("a", 1)
	g.FinishLeftoverQEMUCheck()
	err = g.Lease.RequestFromLeaseCore(t.Context(), func(id uint64, guest ha.GuestID) ha.Event {
		return ha.AddGuest{ID: id, Record: ha.GuestRecord{Guest: guest, Level: ha.LevelNone}}
	})
	if err != nil {
		t.Fatal(err)
	}
	return &StoppedGuest{Guest: g, Core: core, t: t, db: db}
}

// BreakStore makes every later change of the guest's record fail. The lease core keeps working.
func (g *StoppedGuest) BreakStore() {
	g.t.Helper()
	if err := g.db.Close(); err != nil {
		g.t.Fatal(err)
	}
}

// LeaseLevel returns the guest's protection level in the lease core.
func (g *StoppedGuest) LeaseLevel() (level string) {
	g.t.Helper()
	if err := g.Core.WithLeaseStateMachine(g.t.Context(), func(c *ha.LeaseCore) { level = string(c.Status().Guests[0].Level) }); err != nil {
		g.t.Fatal(err)
	}
	return level
}
