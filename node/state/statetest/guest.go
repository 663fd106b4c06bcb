package statetest

import (
	"log/slog"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/events/eventstest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// ID is the guest's UUID.
const ID = "11111111-2222-4333-8444-555555555555"

// Guest is the guest "web" with protection level resume, as seen from node a, together with a
// recorder for its events and alarms.
type Guest struct {
	*state.Guest
	EventFixture *eventstest.Fixture
	Host         state.NodeDeps
	Peers        *FakePeers
}

// NewGuest returns a Guest that owner owns at epoch 1.
func NewGuest(t *testing.T, owner ha.NodeID) *Guest {
	t.Helper()
	dir := t.TempDir()
	db := eventstest.OpenDB(t, filepath.Join(dir, "db"))
	t.Cleanup(func() { _ = db.Close() })
	g := &Guest{EventFixture: eventstest.NewFixture(t, db), Peers: &FakePeers{}}
	g.Host = state.NodeDeps{
		Name: "a", DB: db, Log: slog.New(slog.DiscardHandler), Alarms: g.EventFixture.Alarms, Peers: g.Peers, OnRecordWritten: func() {},
		Layout: func(id string) vm.Layout { return vm.NewLayout(dir, dir, dir, id) },
	}
	record := records.Guest{Spec: specs.Spec{Name: "web", Protection: specs.Protection{Level: specs.ProtectResume}}}
	g.Guest = state.New(g.Host, ID, record, records.LocalState{}, func(*state.State) {})
	g.SetOwner(owner, 1)
	return g
}

// SetLocalState sets the guest's local state in memory, as if a previous agent had left it.
func (g *Guest) SetLocalState(local records.LocalState) {
	SetState(g, func(s *StateFields) { s.Local = local })
}

// SetDisks sets the disks of the guest's spec.
func (g *Guest) SetDisks(disks ...specs.Disk) {
	SetState(g, func(s *StateFields) { s.Record.Spec.Disks = disks })
}

// FakeLeaseCore is a fake lease core that only records events.
type FakeLeaseCore struct{ Events []ha.Event }

// Submit implements state.LeaseEventSink.
func (c *FakeLeaseCore) Submit(event ha.Event) { c.Events = append(c.Events, event) }
