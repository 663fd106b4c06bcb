package guest

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/events/eventstest"
	"vmctl/node/lease/leasetest"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/run/runtest"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/host"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

func TestMain(m *testing.M) { runtest.RunTestsOrActAsGuard(m) }

// fakePlanner records the events submitted to it.
type fakePlanner struct {
	mu     sync.Mutex
	events []scheduler.Event
}

func (p *fakePlanner) Submit(event scheduler.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.events = append(p.events, event)
}

// idleAgent is an agent that keeps running, and has no backups.
type idleAgent struct{ Agent }

func (idleAgent) IsNodeShuttingDown() bool { return false }
func (idleAgent) OnRecordWritten()         {}
func (idleAgent) OnDiskWrite()             {}

// newTestDeps returns the dependencies of node a that need neither a database nor a goroutine. Its files are in dir.
func newTestDeps(dir string) NodeDeps {
	log := slog.New(slog.DiscardHandler)
	budget := host.NewCheckpointRAMBudget(0)
	budget.UpdateAndPickCopyToEvict(time.Now(), 1<<40, nil)
	return NodeDeps{
		Name: "a", StateDir: dir, RuntimeDir: dir, RAMDir: dir, Log: log, Platform: vm.NewPlatform("", nil, log), RAMBudget: budget,
		Peers: &statetest.FakePeers{}, Planner: &fakePlanner{}, Agent: idleAgent{},
		WatchGuard: func(guard.LaunchConfig) func() { return func() {} },
	}
}

// testGuest is a guest as seen from node a, with recorders for its alarms and planner events.
type testGuest struct {
	*Guest
	host     *localNode
	recorded *eventstest.Fixture
	planned  *fakePlanner
}

func newTestGuest(t *testing.T, owner ha.NodeID) *testGuest {
	t.Helper()
	deps, fixture, planner := newTestDeps(t.TempDir()), statetest.NewGuest(t, owner), &fakePlanner{}
	recorded := fixture.EventFixture
	deps.DB, deps.Journal, deps.Alarms, deps.Planner = fixture.Host.DB, recorded.Journal, recorded.Alarms, planner
	// The lease core must stop before the store is closed.
	deps.Core = leasetest.StartDriver(t, deps.DB, "a", ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone, By: "b"})
	st := fixture.State()
	manager := NewManager(deps)
	g := manager.NewGuestFromRecord(statetest.ID, st.Record(), st.LocalState())
	g.Guest.SetOwner(owner, 1)
	return &testGuest{g, manager.host, recorded, planner}
}

// newLeftoverGuest returns a guest as a previous agent would leave it, with a real guard and a
// scripted QMP monitor.
func newLeftoverGuest(t *testing.T) (*testGuest, *guard.Client, *qmptest.Server) {
	t.Helper()
	path := runtest.ShortTempDir(t)
	client := runtest.StartGuard(t, guard.LaunchConfig{
		QMPSocket: path("gqmp"), ConfigPath: path("json"), LogPath: path("log"), Socket: path("sock"),
		ExitPath: path("exit"), Epoch: 3, DeadlineNS: guard.NoLeaseDeadline,
	})
	g := newTestGuest(t, "a")
	g.Layout = vm.Layout{State: path(""), Runtime: path(""), RAMFile: path("ram")}
	g.Guest.SetOwner("a", 3)
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.Spec.Disks, s.Record.Spec.Protection.Level = []specs.Disk{{Name: "d"}}, specs.ProtectRestart
		s.Local.Sizes = []records.DiskSize{{Name: "d", Size: 1 << 20}}
	})
	monitor := qmptest.StartServer(t)
	monitor.SetReply("query-fdsets", []any{})
	monitor.SetReply("cont", struct{}{})
	if err := os.Symlink(monitor.SocketPath(), g.Layout.AgentQMPSocket()); err != nil {
		t.Fatal(err)
	}
	return g, client, monitor
}

// mustAdopt adopts the leftover guest and kills it when the test ends.
func mustAdopt(t *testing.T, g *testGuest, client *guard.Client) *state.Machine {
	t.Helper()
	status, err := client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	m, err := g.adopter.adoptRunning(t.Context(), client, status)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.KillQEMUDirectly(); m.Close(); g.Primary.CloseProtector() })
	return m
}

// TestServesMirrorsBeforeQMP checks that an adopting agent serves the mirror socket before it uses
// QMP, because a QEMU that is draining its disks does not answer until then. The agent continues
// the guest only if it was paused for a checkpoint.
func TestServesMirrorsBeforeQMP(t *testing.T) {
	t.Parallel()
	for name, pausedByAgent := range map[string]bool{"stopped by an agent": true, "stopped by its user": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := newLeftoverGuest(t)
			monitor.Handle("query-status", func(*qmptest.Call) (any, error) {
				conn, err := net.DialTimeout("unix", run.DiskMirrorSocket(g.Layout), time.Second)
				if err != nil {
					t.Errorf("QEMU was queried before the mirrors were served: %v", err)
					return nil, errors.New("hangs")
				}
				return map[string]any{"status": "paused", "running": false}, conn.Close()
			})
			if pausedByAgent {
				if err := client.AnnouncePause(t.Context(), 1, time.Minute); err != nil {
					t.Fatal(err)
				}
			}
			m := mustAdopt(t, g, client)
			if len(monitor.Calls("cont")) != 0 {
				t.Error("the guest was resumed before the state of the mirrors was known")
			}
			if err := m.ResumeIfLeftPausedByAgent(t.Context()); err != nil {
				t.Fatal(err)
			}
			if continued := len(monitor.Calls("cont")) == 1; continued != pausedByAgent {
				t.Errorf("continued: %v", continued)
			}
		})
	}
}
