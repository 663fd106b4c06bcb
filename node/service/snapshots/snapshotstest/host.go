package snapshotstest

import (
	"context"
	"encoding/json"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/cluster/clustertest"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/service"
	"vmctl/node/service/servicetest"
	"vmctl/node/transport"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// Host is node a, with an empty snapshot store and no guests.
type Host struct {
	service.Base
	Local  *snapshot.LocalStore
	Events *eventstest.Fixture
	t      *testing.T

	// A test may replace these.
	Gate      guest.StartGate
	FindSpare repository.SpareFunc
}

// NewHost returns a standalone Host.
func NewHost(t *testing.T) *Host {
	return newHost(t, func(_ *testing.T, db *store.DB) *cluster.Members {
		return cluster.NewMembers(db, transport.TCP{}, cluster.NewPresence("a"))
	})
}

// NewPairedHost returns a Host in a cluster with node b, which has never answered.
func NewPairedHost(t *testing.T) *Host { return newHost(t, clustertest.Pair) }

func newHost(t *testing.T, newMembers func(*testing.T, *store.DB) *cluster.Members) *Host {
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
	db := eventstest.OpenDB(t, filepath.Join(dir, "db"))
	t.Cleanup(func() { _ = db.Close() })
	h := &Host{Events: eventstest.NewFixture(t, db), Gate: guest.OpenGate{}, t: t}
	h.Local = snapshot.NewLocalStoreWithSpares(filepath.Join(dir, "snapshots"), h.findSpare)
	h.Base = service.Base{DB: db, Node: "a", StateDir: dir, Journal: h.Events.Journal, Alarms: h.Events.Alarms, Log: log}
	var err error
	h.Self, err = cluster.RecordAgentStart(db, h.Node)
	h.Must(err)
	members := newMembers(t, db)
	monitor := cluster.NewPeerMonitor(db, h.Journal, h.Alarms, log)
	core := lease.NewDriver(db, boottime.Boot{}, log, members.Presence().LastSeen)
	syncer := cluster.NewRecordSyncer(db, h.Self, members, monitor, core, nil, log)
	h.Peers = cluster.NewPeers(syncer, core, func(string) string { return "" })
	h.Guests = guest.NewManager(guest.NodeDeps{
		Name: h.Node, StateDir: dir, RuntimeDir: dir, RAMDir: dir, Snapshots: h.Local, DB: db, Log: log, Journal: h.Journal, Alarms: h.Alarms,
		Core: core, Peers: h.Peers, Planner: guest.NewStartPlanner(h.Node, h.Peers, h.Journal, h.Alarms), Agent: servicetest.IdleAgent{},
		StartGate: func() guest.StartGate { return h.Gate },
	})
	return h
}

func (h *Host) findSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	if h.FindSpare == nil {
		return nil, repository.ErrNotFound
	}
	return h.FindSpare(ctx, ref)
}

// Must ends the test if err is not nil.
func (h *Host) Must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// RemovedGuestNames implements snapshots.RemovedNames for a node that has renamed no guest.
func (h *Host) RemovedGuestNames() map[string]string { return nil }

// AddGuest adds a stopped guest that this node owns. Its UUID is its name and "-uuid".
func (h *Host) AddGuest(name string) *guest.Guest {
	g := h.Guests.NewGuest(specs.Spec{Name: name, UUID: name + "-uuid"})
	g.SetOwner("a", 1)
	h.Guests.Add(g)
	return g
}

// Snapshot stores a local snapshot of a guest with the given disk content. Its ID is both names in upper case.
func (h *Host) Snapshot(vmName, name string, disk []byte, changes ...func(*snapshot.Record)) snapshot.Snapshot {
	h.t.Helper()
	ctx, size := h.t.Context(), int64(len(disk))
	local, err := h.Local.Open(ctx)
	h.Must(err)
	raw, err := repository.Open(ctx, local.Repository().CatalogingBackend(), repository.Options{})
	h.Must(err)
	w, err := raw.BeginSnapshot(ctx, nil)
	h.Must(err)
	h.Must(w.AddStream(ctx, "disk.disk0", size, repository.BytesSource(disk), nil))
	about := snapshot.Record{
		ID: strings.ToUpper(vmName + name), VM: vmName + "-uuid", Name: name, Node: "a", Time: time.Now(), Bytes: size,
		Spec: specs.Spec{Name: vmName}, Disks: []snapshot.Disk{{Name: "disk0", Size: size}},
	}
	for _, change := range changes {
		change(&about)
	}
	record, err := json.Marshal(about)
	h.Must(err)
	committed, err := w.Commit(ctx, repository.SnapshotDescription{Guest: vmName, Time: time.Now(), More: map[string]string{"record": string(record)}})
	h.Must(err)
	snap, err := local.Get(ctx, committed.ID)
	h.Must(err)
	return snap
}

// RandomBytes returns data that depends only on its arguments, and does not compress.
func RandomBytes(seed uint64, length int) []byte {
	data := make([]byte, length)
	_, _ = rand.NewChaCha8([32]byte{byte(seed)}).Read(data)
	return data
}

// ErrorCode returns the API's code for err, or "" if err is nil.
func ErrorCode(err error) api.Code {
	if err == nil {
		return ""
	}
	return api.AsError(err).Code
}
